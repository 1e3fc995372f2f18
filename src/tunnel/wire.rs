//! The messages at the start of a tunnel connection, inside TLS. A message is a length of 2 bytes and a body. The reply
//! is a single status byte. Nothing is read beyond the end of a message.
//!
//! A later version may append bytes to a body. If the body ends with a string, a zero byte separates the new bytes from
//! that string.

use std::io;

use scrimp_model::name::{APP_NAME_BYTES_MAX, AppName, Port};
use scrimp_model::pass::Pass;
use scrimp_model::tunnel::USES_MAX;
use scrimp_report::Availability;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::tls::Purpose;

/// Maximum length of a message body: twice the size of the longest current message, [`Names`], so that later versions
/// can add to it.
const BODY_BYTES_MAX: usize = 2 * USES_MAX * (APP_NAME_BYTES_MAX + 1);

/// The body of a message.
pub(crate) trait Message: Sized {
    fn encode(&self) -> Vec<u8>;

    /// Returns `None` if the bytes are malformed.
    fn decode(bytes: &[u8]) -> Option<Self>;
}

/// The first message on a connection, sent by the node that has dialed. It identifies the node and says why it
/// connects.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) purpose: Purpose,
    pub(crate) pass: Pass,
}

impl Message for Hello {
    fn encode(&self) -> Vec<u8> {
        [vec![self.purpose as u8], self.pass.encode()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (byte, pass) = bytes.split_first()?;
        let purpose = [Purpose::Spare, Purpose::Request, Purpose::Use, Purpose::Watch, Purpose::Releases]
            .into_iter()
            .find(|purpose| *purpose as u8 == *byte)?;
        Some(Self { purpose, pass: Pass::decode_first(pass)? })
    }
}

/// Asks a backend to connect an idle tunnel connection to an application. `port` is the port in the backend's offer. It
/// only serves to look up the application: the backend connects to the address in its own configuration.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) app: AppName,
    pub(crate) port: Port,
    pub(crate) mode: Mode,
}

/// The content of a tunnel connection after the reply to [`Open`].
///
/// Each released backend knows these three modes, and refuses any other. So a balancer may use a new mode only with a
/// backend that announces it in its offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The bytes of one connection to the application, or its datagrams.
    Relay = 0,
    /// Nothing. The backend only tests that it can connect to the application, and closes the tunnel connection.
    Probe = 1,
    /// HTTP/1.1 requests in frames, for any number of connections to the application: see [`crate::framed`].
    Framed = 2,
}

impl Message for Open {
    fn encode(&self) -> Vec<u8> {
        [&[self.mode as u8][..], &self.port.get().to_be_bytes(), self.app.as_str().as_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let [byte, high, low, app @ ..] = bytes else { return None };
        let mode = [Mode::Relay, Mode::Probe, Mode::Framed].into_iter().find(|mode| *mode as u8 == *byte)?;
        let port = Port::new(u16::from_be_bytes([*high, *low]))?;
        Some(Self { app: leading_str(app)?.parse().ok()?, port, mode })
    }
}

/// The comma-separated names of the internal applications that a node wants to use. The node sends this message after
/// its [`Hello`]. The balancer replies with one byte for each name, an [`Availability`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Names(pub(crate) Vec<AppName>);

impl Message for Names {
    fn encode(&self) -> Vec<u8> {
        self.0.iter().map(AppName::as_str).collect::<Vec<_>>().join(",").into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let names = leading_str(bytes)?.split(',').map(|name| name.parse().ok()).collect::<Option<Vec<AppName>>>()?;
        (names.len() <= USES_MAX).then_some(Self(names))
    }
}

/// Returns the string before the first zero byte, or `None` if it is not UTF-8.
fn leading_str(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes.split(|byte| *byte == 0).next()?).ok()
}

/// Sends the reply to a [`Names`] message: one byte for each application.
pub(crate) async fn send_states(stream: &mut (impl AsyncWrite + Unpin), states: &[Availability]) -> io::Result<()> {
    stream.write_all(&states.iter().map(|state| *state as u8).collect::<Vec<_>>()).await?;
    stream.flush().await
}

/// Receives the reply to a [`Names`] message with `count` names. An unknown state, which a later version may send,
/// counts as [`Availability::Failing`].
pub(crate) async fn receive_states(
    stream: &mut (impl AsyncRead + Unpin),
    count: usize,
) -> io::Result<Vec<Availability>> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).await?;

    let state = |byte: u8| Availability::ALL.into_iter().find(|state| *state as u8 == byte);
    Ok(bytes.into_iter().map(|byte| state(byte).unwrap_or(Availability::Failing)).collect())
}

/// The one-byte reply to a [`Hello`] or an [`Open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// The node's credential is accepted (reply to `Hello`), or the application is connected (reply to `Open`).
    Connected = 0,
    /// The node was removed from the cluster, or the connect to the application has failed.
    Refused = 1,
    /// The node does not offer the application.
    Unknown = 2,
}

/// Sends a message.
pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    let body = message.encode();
    let length = u16::try_from(body.len()).map_err(|_| malformed())?;
    stream.write_all(&[&length.to_be_bytes(), &body[..]].concat()).await?;
    stream.flush().await
}

/// Receives a message. A malformed one is an error of the kind `InvalidData`.
pub(crate) async fn receive<M: Message>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<M> {
    let length = usize::from(stream.read_u16().await?);
    if length > BODY_BYTES_MAX {
        return Err(malformed());
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    M::decode(&body).ok_or_else(malformed)
}

/// Sends the one-byte reply to a message.
pub(crate) async fn send_status(stream: &mut (impl AsyncWrite + Unpin), status: Status) -> io::Result<()> {
    stream.write_u8(status as u8).await?;
    stream.flush().await
}

/// Receives the one-byte reply to a message. An unknown value, which a later version may send, counts as
/// [`Status::Unknown`].
pub(crate) async fn receive_status(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Status> {
    let byte = stream.read_u8().await?;
    let known = [Status::Connected, Status::Refused, Status::Unknown];
    Ok(known.into_iter().find(|status| *status as u8 == byte).unwrap_or(Status::Unknown))
}

pub(crate) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the other node has sent a malformed message")
}

/// For the fuzzer: reads any bytes as each kind of message.
///
/// # Panics
/// If a decoded message encodes to different bytes, or if bytes beyond its end are read.
#[cfg(feature = "testing")]
pub fn check(bytes: &[u8]) {
    use std::task::{Context, Poll, Waker};

    fn check_as<M: Message>(bytes: &[u8]) {
        let mut rest = bytes;
        let received = std::pin::pin!(receive::<M>(&mut rest)).poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(Ok(message)) = received {
            assert!(bytes[2..bytes.len() - rest.len()].starts_with(&message.encode()));
        }
    }

    check_as::<Hello>(bytes);
    check_as::<Open>(bytes);
    check_as::<Names>(bytes);

    let _ = std::pin::pin!(receive_states(&mut &*bytes, 2)).poll(&mut Context::from_waker(Waker::noop()));
    let _ = std::pin::pin!(receive_status(&mut &*bytes)).poll(&mut Context::from_waker(Waker::noop()));
    crate::framed::frame::check(bytes);
    crate::tls::check_server_name(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_tunnel() {
        use scrimp_model::testing::{Growth, check_format, check_text};

        let hello = Hello { purpose: Purpose::Watch, pass: Pass::clone(&scrimp_model::testing::backend().pass) };
        check_format("tunnel-hello", Growth::Bytes, hello.encode(), Hello::decode);
        let hello = Hello { purpose: Purpose::Releases, ..hello };
        check_format("tunnel-hello-releases", Growth::Bytes, hello.encode(), Hello::decode);

        let open = Open { app: "shop".parse().unwrap(), port: Port::new(8080).unwrap(), mode: Mode::Probe };
        check_format("tunnel-open", Growth::After(0), open.encode(), Open::decode);

        check_format(
            "tunnel-names",
            Growth::After(0),
            Names(vec!["db".parse().unwrap(), open.app]).encode(),
            Names::decode,
        );

        let states = Availability::ALL.iter().map(|state| format!("{} {state:?}\n", *state as u8));
        let answers: String = states
            .chain([Status::Connected, Status::Refused, Status::Unknown].map(|one| format!("{} {one:?}\n", one as u8)))
            .collect();
        assert!(check_text("tunnel-answers", Growth::Never, &answers, |old| Some(
            old.lines().all(|line| answers.contains(line))
        )));
    }
}
