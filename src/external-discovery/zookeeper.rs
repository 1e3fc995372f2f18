//! Reads a list of backends from ZooKeeper: the data of a znode's children. If a child has no data, its name is used as
//! the line.

use std::time::Duration;

use scrimp_model::Failure;
use scrimp_sys::text::decode_lossy;
use tokio::time::timeout;

use super::connection::Wire;
use super::line::LINES_MAX;
use super::provider::{BYTES_MAX, Listing, Provider, Work};
use crate::registry_client::RegistryClient;

/// Time after which the server expires the session of a silent client.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two pings, which keep an idle session alive.
const PING_INTERVAL: Duration = Duration::from_secs(10);

// The opcodes of ZooKeeper's requests.
const EXISTS: i32 = 3;
const GET_DATA: i32 = 4;
const GET_CHILDREN: i32 = 8;
const PING_REQUEST: i32 = 11;
const AUTHENTICATE: i32 = 100;

// The reserved xids (request IDs) of watch events, pings and authentication.
const EVENT_XID: i32 = -1;
const PING_XID: i32 = -2;
const AUTHENTICATE_XID: i32 = -4;

// ZooKeeper's error codes: the znode does not exist, access is denied, and the login has failed.
const NO_NODE: i32 = -101;
const NO_AUTH: i32 = -102;
const AUTH_FAILED: i32 = -115;

/// Length of the header of a reply: the xid, the zxid (transaction ID) and the error code.
const HEADER_BYTES: usize = 4 + 8 + 4;

const NOT_ZOOKEEPER: &str = "the reply is not from ZooKeeper";

/// The body of a reply, or ZooKeeper's error code.
type Reply = Result<Vec<u8>, i32>;

pub(super) struct ZooKeeper {
    client: RegistryClient,
    session: Option<Session>,
}

impl ZooKeeper {
    pub(super) fn new(client: RegistryClient) -> Self {
        Self { client, session: None }
    }

    async fn read_text(&mut self) -> Result<String, Failure> {
        self.client.begin_read();

        // Take the session, and put it back only on success, so that the next read reconnects after a failure or a
        // timeout.
        let mut session = match self.session.take() {
            Some(session) => session,
            None => Session::start(&self.client).await?,
        };
        session.has_changed = false;
        let list = session.read(&format!("/{}", self.client.registry.key)).await?;

        self.session = Some(session);
        self.client.end_read();
        Ok(list)
    }
}

impl Provider for ZooKeeper {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { self.read_text().await.map(Into::into) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            let session = self.session.as_mut().ok_or("the session was closed")?;
            let outcome = session.wait().await;
            if outcome.is_err() {
                self.session = None;
            }
            outcome
        })
    }
}

/// A session with a ZooKeeper server. Each read sets a watch, so the server reports the next change of that data.
struct Session {
    wire: Wire,
    /// The ID of the last request.
    xid: i32,
    /// Whether the list of backends in ZooKeeper may have changed since the last read began.
    has_changed: bool,
}

impl Session {
    async fn start(client: &RegistryClient) -> Result<Self, Failure> {
        let mut session = Self { wire: Wire::new(client.connect().await?), xid: 0, has_changed: false };

        let mut hello = Vec::new();
        // The protocol version (4 bytes) and the last zxid seen (8 bytes) are both 0.
        hello.extend([0; 4 + 8]);
        hello.extend((SESSION_TIMEOUT.as_millis() as i32).to_be_bytes());
        // Request a new session: the session ID and the session password are all zeros.
        hello.extend([0; 8]);
        push_bytes(&mut hello, &[0; 16]);
        session.send(&hello).await?;
        session.wire.receive(parse_frame).await?;

        if let Some(password) = client.secret().await? {
            let user = client.registry.user.as_deref().unwrap_or_default();
            let mut login = vec![0; 4];
            push_bytes(&mut login, b"digest");
            push_bytes(&mut login, format!("{user}:{password}").as_bytes());
            session.exchange(AUTHENTICATE_XID, AUTHENTICATE, &login).await?.map_err(describe)?;
        }
        Ok(session)
    }

    /// Reads the data of all children of `path`, one in each line, and sets watches on `path` and its children.
    async fn read(&mut self, path: &str) -> Result<String, Failure> {
        let children = match self.request_and_watch(GET_CHILDREN, path).await? {
            Ok(reply) => parse_children(&reply)?,
            Err(NO_NODE) => {
                // Set a watch for the creation of the znode. If it was created just now, read it again at once.
                let exists = self.request_and_watch(EXISTS, path).await?.is_ok();
                self.has_changed |= exists;
                return Ok(String::new());
            }
            Err(error) => return Err(describe(error)),
        };

        let mut list = String::new();
        for child in children {
            match self.request_and_watch(GET_DATA, &format!("{}/{child}", path.trim_end_matches('/'))).await? {
                Ok(reply) => {
                    let data = parse_data(&reply)?;
                    list.push_str(if data.trim().is_empty() { &child } else { &data });
                    list.push('\n');
                }
                // Skip a child that was deleted after it was listed.
                Err(NO_NODE) => {}
                Err(error) => return Err(describe(error)),
            }
        }
        Ok(list)
    }

    /// Waits until the server reports a change, and pings it meanwhile. Fails if a ping gets no reply.
    async fn wait(&mut self) -> Result<(), Failure> {
        let mut is_ping_pending = false;
        while !self.has_changed {
            match timeout(PING_INTERVAL, self.wire.receive(parse_frame)).await {
                Ok(frame) => {
                    let (xid, _) = parse_header(&frame?)?;
                    self.has_changed = xid == EVENT_XID;
                    is_ping_pending = false;
                }
                Err(_) if is_ping_pending => return Err("the server no longer responds".into()),
                Err(_) => {
                    self.send(&[PING_XID.to_be_bytes(), PING_REQUEST.to_be_bytes()].concat()).await?;
                    is_ping_pending = true;
                }
            }
        }
        Ok(())
    }

    /// Sends a request about the znode at `path`, with the watch flag set, so that the server reports its next change.
    async fn request_and_watch(&mut self, opcode: i32, path: &str) -> Result<Reply, Failure> {
        const WATCH: u8 = 1;
        let mut request = Vec::new();
        push_bytes(&mut request, path.as_bytes());
        request.push(WATCH);

        self.xid = self.xid.wrapping_add(1).max(1);
        self.exchange(self.xid, opcode, &request).await
    }

    /// Sends a request, and waits for its reply. Records the watch events that arrive meanwhile.
    async fn exchange(&mut self, xid: i32, opcode: i32, request: &[u8]) -> Result<Reply, Failure> {
        self.send(&[&xid.to_be_bytes(), &opcode.to_be_bytes(), request].concat()).await?;

        loop {
            let mut frame = self.wire.receive(parse_frame).await?;
            let (received_xid, error) = parse_header(&frame)?;
            self.has_changed |= received_xid == EVENT_XID;
            if received_xid == xid {
                frame.drain(..HEADER_BYTES);
                return Ok(if error == 0 { Ok(frame) } else { Err(error) });
            }
        }
    }

    async fn send(&mut self, frame: &[u8]) -> Result<(), Failure> {
        let mut bytes = Vec::new();
        push_bytes(&mut bytes, frame);
        self.wire.send(&bytes).await
    }
}

fn describe(error: i32) -> Failure {
    match error {
        NO_AUTH => Failure::new("only some users may read it", "write zookeeper://USER@HOST/PATH?password=FILE"),
        AUTH_FAILED => "ZooKeeper refuses the password".into(),
        _ => format!("ZooKeeper replies with error {error}").into(),
    }
}

/// Appends `bytes` with a length prefix of 4 bytes.
fn push_bytes(to: &mut Vec<u8>, bytes: &[u8]) {
    to.extend((bytes.len() as i32).to_be_bytes());
    to.extend(bytes);
}

/// Removes a big-endian `i32` from the start of `bytes`, and returns it.
fn take_number(bytes: &mut &[u8]) -> Result<i32, String> {
    let (number, rest) = bytes.split_first_chunk().ok_or(NOT_ZOOKEEPER)?;
    *bytes = rest;
    Ok(i32::from_be_bytes(*number))
}

/// Removes a length-prefixed string from the start of `bytes`, and returns it. The length -1 stands for an empty
/// string.
fn take_text(bytes: &mut &[u8]) -> Result<String, String> {
    let length = usize::try_from(take_number(bytes)?.max(0)).unwrap_or_default();
    let (text, rest) = bytes.split_at_checked(length).ok_or(NOT_ZOOKEEPER)?;
    *bytes = rest;
    Ok(decode_lossy(text))
}

/// Parses a length-prefixed frame at the start of `bytes`. Returns its content and the number of bytes consumed, or
/// `None` if it is incomplete.
pub(super) fn parse_frame(mut bytes: &[u8]) -> Result<Option<(Vec<u8>, usize)>, String> {
    if bytes.len() < 4 {
        return Ok(None);
    }

    let length = usize::try_from(take_number(&mut bytes)?).ok().filter(|length| *length <= BYTES_MAX);
    let length = length.ok_or(NOT_ZOOKEEPER)?;
    Ok(bytes.get(..length).map(|frame| (frame.to_vec(), 4 + length)))
}

/// Returns the xid and the error code in the header of a reply.
pub(super) fn parse_header(mut frame: &[u8]) -> Result<(i32, i32), String> {
    let xid = take_number(&mut frame)?;
    let mut error = frame.get(8..).ok_or(NOT_ZOOKEEPER)?;
    Ok((xid, take_number(&mut error)?))
}

/// Returns the names in the body of a `getChildren` reply.
pub(super) fn parse_children(mut reply: &[u8]) -> Result<Vec<String>, String> {
    let count = usize::try_from(take_number(&mut reply)?.max(0)).unwrap_or_default();
    if count > LINES_MAX {
        return Err(format!("the list has more than {LINES_MAX} lines"));
    }
    (0..count).map(|_| take_text(&mut reply)).collect()
}

/// Returns the data in the body of a `getData` reply.
pub(super) fn parse_data(mut reply: &[u8]) -> Result<String, String> {
    take_text(&mut reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_and_answers_are_parsed() {
        let mut reply = vec![0, 0, 0, 2];
        push_bytes(&mut reply, b"a");
        push_bytes(&mut reply, b"b");
        assert_eq!(parse_children(&reply), Ok(vec!["a".to_owned(), "b".to_owned()]));
        assert!(parse_children(&reply[..9]).is_err());
        assert_eq!(parse_data(&(-1_i32).to_be_bytes()), Ok(String::new()));

        let mut frame = [7_i32.to_be_bytes(), [0; 4], [0; 4], NO_NODE.to_be_bytes()].concat();
        assert_eq!(parse_header(&frame), Ok((7, NO_NODE)));

        let mut bytes = Vec::new();
        push_bytes(&mut bytes, &frame);
        assert_eq!(parse_frame(&bytes[..bytes.len() - 1]), Ok(None));
        assert_eq!(parse_frame(&bytes), Ok(Some((frame.clone(), bytes.len()))));

        frame.truncate(HEADER_BYTES - 1);
        assert!(parse_header(&frame).is_err());
        assert!(parse_frame(&(-5_i32).to_be_bytes()).is_err());
    }
}
