//! The new machine's side of an invitation: connects to a balancer, and gets its key.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use scrimp_sys::address::is_private;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::invitation::Invitation;
use crate::invitation::wire::{Applicant, Refusal, Request, Welcome};
use crate::stream::{EXCHANGE_TIMEOUT, read_frame, write_frame};

/// Timeout for connecting. It is long enough for a lost packet to be retransmitted.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay between the attempts to connect to two addresses, as in Happy Eyeballs (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of balancer addresses at which a machine tries to redeem its invitation.
const ADDRESSES_MAX: u32 = 32;

/// Maximum length of a Noise message.
const RESPONSE_BYTES_MAX: usize = 65_535;

/// Why redeeming an invitation at one address has failed. The message is written to follow the address, as in
/// "10.0.0.1:7377 refuses this invitation".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinFailure {
    /// No balancer responds at the address. The string has the cause and a hint.
    #[error("{0}")]
    Unreachable(String),
    /// The connection was closed without a response, as a balancer does for an invalid invitation.
    #[error("refuses this invitation")]
    Closed,
    /// A balancer knows the invitation, but refuses this use of it.
    #[error("refuses this invitation: {0}")]
    Refused(Refusal),
}

/// Redeems an invitation at the first of these balancer addresses that accepts it. Returns that address and its
/// response, which has this machine's name and keys.
///
/// # Errors
/// If none accepts it: the reason of each address that was tried.
pub async fn redeem(
    invitation: &Invitation,
    applicant: &Applicant,
    addresses: &[SocketAddr],
) -> Result<(SocketAddr, Welcome), Vec<(SocketAddr, JoinFailure)>> {
    let mut attempts = JoinSet::new();
    for (at, address) in (0..ADDRESSES_MAX).zip(addresses.iter().copied()) {
        attempts.spawn(async move {
            sleep(ATTEMPT_DELAY * at).await;
            (address, connect(address).await)
        });
    }

    let mut failures = Vec::new();
    // Connect in parallel, but send one request at a time, so that only one balancer issues a credential.
    while let Some(Ok((address, connected))) = attempts.join_next().await {
        let result = match connected {
            Ok(stream) => exchange(stream, invitation, applicant).await,
            Err(failure) => Err(failure),
        };
        let failure = match result {
            Ok(welcome) => return Ok((address, welcome)),
            Err(failure) => failure,
        };

        // Do not try other balancers after a definite refusal. They may not know its cause yet, such as the removal of
        // this backend, and would wrongly accept the invitation.
        let is_final = matches!(&failure, JoinFailure::Refused(refusal) if *refusal != Refusal::TryLater);
        failures.push((address, failure));
        if is_final {
            break;
        }
    }

    Err(failures)
}

async fn connect(address: SocketAddr) -> Result<TcpStream, JoinFailure> {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())).map_err(|error| unreachable(address, &error))
}

/// Explains why connecting to a balancer has failed, and what to do.
fn unreachable(address: SocketAddr, error: &io::Error) -> JoinFailure {
    if error.kind() == ErrorKind::ConnectionRefused {
        return JoinFailure::Unreachable(
            "refuses connections: no balancer runs there, or a firewall rejects them".into(),
        );
    }

    let port = address.port();
    let private = if is_private(address.ip()) {
        ". It is a private address: if this machine is in another network, set node.advertise on the balancer to its \
         public address, restart it, and make a new invitation"
    } else {
        ""
    };

    JoinFailure::Unreachable(format!(
        "does not respond: if the balancer there is up, allow TCP and UDP port {port} to it ({error}){private}"
    ))
}

/// Asks a balancer to redeem the invitation, and returns its response with this machine's name and keys.
async fn exchange(
    mut stream: TcpStream,
    invitation: &Invitation,
    applicant: &Applicant,
) -> Result<Welcome, JoinFailure> {
    let (pending, request) = Request::create(invitation, applicant);
    let exchange = async {
        write_frame(&mut stream, &request).await?;
        read_frame(&mut stream, RESPONSE_BYTES_MAX).await
    };

    let not_a_balancer = |text: &str| JoinFailure::Unreachable(text.to_owned());
    let response = match timeout(EXCHANGE_TIMEOUT, exchange).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) => return Err(JoinFailure::Closed),
        Err(_) => return Err(not_a_balancer("accepts connections but does not respond: is it a balancer?")),
    };

    match pending.open(&response) {
        Some(result) => result.map_err(JoinFailure::Refused),
        None => Err(not_a_balancer("sends a response that is not from the balancer of this invitation")),
    }
}
