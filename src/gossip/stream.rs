//! Requests to a balancer over TCP. They transfer documents and offers that do not fit into a datagram, and find out
//! why a seed does not reply over UDP.
//!
//! A member connects with TLS and proves its pass, as for the tunnel. The connection carries one request and one
//! response. Each is a frame: a length of 4 bytes in big-endian order, then the content. A response is empty, or one
//! byte and a document. The balancer closes the connection without a response if the request is invalid or not allowed.
//!
//! New machines with an invitation use the same frames without TLS, and have their own messages (`invitation`).

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::document::{DOCUMENT_BYTES_MAX, DocumentDigest, Documents, Topic, digest_of};
use scrimp_model::name::{ClusterName, NodeName, Release};
use scrimp_model::pass::{Credentials, Origin, Pass};
use scrimp_model::version::VERSION;
use scrimp_report::GossipCounters;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::tls::{self, Purpose, Refusal};
use scrimp_tunnel::{ReleaseClient, ReleaseStream, Tunnels};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::inviter::Inviter;
use super::request::{REQUEST_BYTES_MAX, Request};
use super::{Access, invitation};

pub(super) const RESPONSE_BYTES_MAX: usize = 1 + DOCUMENT_BYTES_MAX;
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The status byte that begins a response if the requested document was found.
const FOUND: u8 = 0;

/// A request that has arrived over TCP, and that the gossip's state machine (`Core`) must handle.
#[derive(Debug)]
pub(super) enum Received {
    /// A node with this address, name and version has connected over TCP to find out why it gets no reply over UDP.
    Hello(IpAddr, NodeName, Option<Release>),
    /// A node has sent its encoded list of applications, which does not fit into a datagram.
    Apps(Vec<u8>),
}

/// Serves the connections that the listener accepts. Each connection's task has a clone.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) cluster: ClusterName,
    pub(super) access: Access,
    pub(super) tunnels: Arc<Tunnels>,
    pub(super) documents: watch::Receiver<BTreeMap<Topic, Arc<Documents>>>,
    pub(super) inviter: Arc<Inviter>,
    pub(super) release_clients: mpsc::Sender<ReleaseClient>,
    pub(super) counters: Arc<GossipCounters>,
    pub(super) received: mpsc::Sender<Received>,
}

impl Server {
    /// Handles a member's TLS connection: hands a tunnel connection over to `Tunnels`, or responds to a single request.
    /// Returns the node name in the member's credential.
    pub(super) async fn serve_member(&self, stream: TcpStream, from: IpAddr) -> io::Result<NodeName> {
        let mut accepted = tls::accept(stream, &self.access.credentials.get(), &self.access.removals.get()).await?;
        let node = accepted.pass.node.name.clone();

        if accepted.purpose == Purpose::Spare {
            self.check_pass(&accepted.pass)?;
            self.tunnels.add_spare(accepted);
            return Ok(node);
        }
        if accepted.purpose == Purpose::Releases {
            let sent = self.release_clients.try_send(ReleaseClient::new(accepted));
            return sent.map(|()| node).map_err(|_| refused("the depot takes no connection now"));
        }
        if accepted.purpose != Purpose::Request {
            return self.tunnels.add_internal_client(accepted).await.map(|()| node);
        }

        let frame = read_frame(&mut accepted.stream, REQUEST_BYTES_MAX).await?;
        self.check_pass(&accepted.pass)?;
        let request = Request::decode(&frame).ok_or_else(|| refused("the request is malformed"))?;

        let response = self.respond(request, &accepted.pass, from).await?;
        write_frame(&mut accepted.stream, &response).await?;
        Ok(node)
    }

    /// Fails if the node was removed. The check in the TLS handshake is not enough, because a node can keep its
    /// handshake open until after its removal.
    fn check_pass(&self, pass: &Pass) -> io::Result<()> {
        if self.access.removals.get().revokes(pass) { Err(refused("the node was removed")) } else { Ok(()) }
    }

    async fn respond(&self, request: Request<'_>, pass: &Pass, from: IpAddr) -> io::Result<Vec<u8>> {
        match request {
            Request::Hello(cluster, version) if cluster == self.cluster.as_str() => {
                self.pass_to_core(Received::Hello(from, pass.node.name.clone(), version.parse().ok())).await?;
                Ok(VERSION.into())
            }
            Request::Hello(..) => Err(refused("the node has another cluster name")),
            Request::Apps(apps) => {
                self.pass_to_core(Received::Apps(apps.to_vec())).await?;
                Ok(Vec::new())
            }
            Request::Document(topic, digest) if pass.origin == Origin::ClusterKey => {
                Ok(self.document_response(topic, digest))
            }
            Request::Document(..) => Err(refused("a backend requests a document")),
        }
    }

    async fn pass_to_core(&self, received: Received) -> io::Result<()> {
        self.received.send(received).await.map_err(|_| refused("the gossip has stopped"))
    }

    /// Builds the response to a request for the document with this `digest`, or without a digest for the index of all
    /// documents of `topic`. The response is empty if this balancer does not have the document.
    fn document_response(&self, topic: Topic, digest: Option<DocumentDigest>) -> Vec<u8> {
        let by_topic = self.documents.get();
        let digest = digest.as_ref().map_or(&[][..], |digest| digest);
        let document = by_topic.get(&topic).and_then(|documents| documents.get(digest));
        document.map_or_default(|document| [&[FOUND], &document[..]].concat())
    }

    /// Responds to a new machine, if it has a valid invitation.
    pub(super) async fn serve_invitation(&self, mut stream: TcpStream, from: IpAddr) -> io::Result<()> {
        let request = read_frame(&mut stream, invitation::REQUEST_BYTES_MAX).await?;
        let response = self.inviter.respond(&request, from).ok_or_else(|| refused("it has no valid invitation"))?;
        write_frame(&mut stream, &response).await
    }
}

fn refused(reason: &'static str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    /// The connection could not be opened.
    #[error(transparent)]
    Unreachable(io::Error),
    /// The response did not arrive in time.
    #[error("no response within {EXCHANGE_TIMEOUT:?}")]
    Timeout,
    /// The handshake failed, or the connection was closed without a response.
    #[error(transparent)]
    Closed(io::Error),
}

/// Sends a request to a balancer and returns the response.
pub(super) async fn send_request(
    to: SocketAddr,
    credentials: &Credentials,
    request: Request<'_>,
) -> Result<Vec<u8>, StreamError> {
    let too_long = |_| Err(io::Error::new(ErrorKind::TimedOut, "connecting took too long"));
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await.unwrap_or_else(too_long);
    let stream = connected.map_err(StreamError::Unreachable)?;

    let exchange = Box::pin(async {
        let mut stream = tls::connect(stream, credentials, Purpose::Request).await?;
        write_frame(&mut stream, &request.encode()).await?;
        read_frame(&mut stream, RESPONSE_BYTES_MAX).await
    });
    timeout(EXCHANGE_TIMEOUT, exchange).await.map_err(|_| StreamError::Timeout)?.map_err(StreamError::Closed)
}

/// Opens a connection to a balancer's depot.
pub(super) async fn open_releases(to: SocketAddr, credentials: &Credentials) -> io::Result<ReleaseStream> {
    let open = Box::pin(async { ReleaseStream::connect(TcpStream::connect(to).await?, credentials).await });
    timeout(CONNECT_TIMEOUT + EXCHANGE_TIMEOUT, open).await?
}

/// Fetches the document with this `digest`, such as a certificate, from another balancer. Without a digest, fetches
/// that balancer's newest index of the documents of `topic`.
pub(super) async fn fetch(
    from: SocketAddr,
    credentials: &Credentials,
    topic: Topic,
    digest: Option<DocumentDigest>,
) -> Result<Vec<u8>, String> {
    let response =
        send_request(from, credentials, Request::Document(topic, digest)).await.map_err(|error| error.to_string())?;
    match response.as_slice() {
        [FOUND, document @ ..] if digest.is_none_or(|digest| digest_of(document) == digest) => Ok(document.to_vec()),
        [] => Err("the document has changed meanwhile".to_owned()),
        _ => Err("the document does not match its digest".to_owned()),
    }
}

/// The default gossip port.
const USUAL_PORT: u16 = 7377;

/// Finds out why a seed does not reply over UDP. Returns an explanation for the user, and the seed's version of scrimp
/// if it has reported one.
pub(super) async fn diagnose_seed(
    addr: SocketAddr,
    credentials: &Credentials,
    cluster: &ClusterName,
) -> (Failure, Option<Release>) {
    let port = addr.port();
    let response = send_request(addr, credentials, Request::Hello(cluster.as_str(), VERSION)).await;
    let version = response.as_ref().ok().and_then(|words| str::from_utf8(words).ok()?.split(' ').next()?.parse().ok());

    let failure = match response {
        Ok(_) => Failure::new(
            "it responds over TCP but not over UDP",
            format!("allow UDP port {port} in both directions between the machines, and check node.advertise"),
        ),
        Err(StreamError::Unreachable(error)) if error.kind() == ErrorKind::ConnectionRefused => Failure::new(
            "it refuses connections",
            format!("start a balancer there, or allow TCP and UDP port {port} to it"),
        ),
        Err(StreamError::Unreachable(error)) => Failure::new(
            format!("it does not respond ({error})"),
            format!("if it is up, allow UDP and TCP port {port} between the machines"),
        ),
        Err(StreamError::Timeout) => {
            Failure::new("it accepts connections but does not respond", "check that it is a scrimp node")
        }
        Err(StreamError::Closed(error)) => explain_refusal(Refusal::of(&error), credentials, port),
    };
    (failure, version)
}

/// Explains why a seed has closed the connection.
fn explain_refusal(refusal: Option<Refusal>, credentials: &Credentials, port: u16) -> Failure {
    let renew = crate::renewal_hint(&credentials.pass);
    let other_cause = if port == USUAL_PORT {
        String::new()
    } else {
        format!(", or port {port} belongs to another program (scrimp usually has {USUAL_PORT})")
    };

    match refusal {
        Some(Refusal::Removed) => Failure::new("it says that this node was removed from the cluster", renew),
        _ if credentials.pass.origin != Origin::ClusterKey => Failure::new(
            format!(
                "it closes the connection, so it has another cluster key or cluster name than this node's invitation{other_cause}"
            ),
            renew,
        ),
        _ => Failure::new(
            format!("it closes the connection, so it has another cluster key or cluster name{other_cause}"),
            "give both nodes the same cluster.key file and the same cluster.name",
        ),
    }
}

/// Reads a frame of at most `bytes_max` bytes. Its memory grows only as its content arrives.
pub(super) async fn read_frame(stream: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await? as usize;
    if length > bytes_max {
        return Err(io::Error::new(ErrorKind::InvalidData, "a frame longer than allowed"));
    }

    let mut frame = Vec::new();
    if stream.take(length as u64).read_to_end(&mut frame).await? < length {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(frame)
}

pub(super) async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), content: &[u8]) -> io::Result<()> {
    let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
    stream.write_all(&[&length.to_be_bytes()[..], content].concat()).await?;
    stream.flush().await
}
