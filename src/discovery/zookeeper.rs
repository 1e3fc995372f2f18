//! A list in ZooKeeper: the data of a node's children. A child without data is named like a line of a list.

use std::time::Duration;

use scrimp_model::Failure;
use tokio::time::timeout;

use super::connection::Wire;
use super::line::LINES_MAX;
use super::provider::{BYTES_MAX, Listing, Provider, Work};
use crate::registry_client::RegistryClient;

/// Time after which the server forgets a silent client.
const SESSION: Duration = Duration::from_secs(30);
/// Time between two signs of life.
const PING: Duration = Duration::from_secs(10);

// The numbers of requests.
const EXISTS: i32 = 3;
const GET_DATA: i32 = 4;
const GET_CHILDREN: i32 = 8;
const PING_REQUEST: i32 = 11;
const AUTHENTICATE: i32 = 100;

// The marks of frames that are no normal requests and answers.
const EVENT: i32 = -1;
const PING_MARK: i32 = -2;
const AUTHENTICATE_MARK: i32 = -4;

/// The error "the node does not exist".
const NO_NODE: i32 = -101;

pub(super) struct ZooKeeper {
    client: RegistryClient,
    session: Option<Session>,
}

impl ZooKeeper {
    pub(super) fn new(client: RegistryClient) -> Self {
        Self { client, session: None }
    }

    async fn text(&mut self) -> Result<String, Failure> {
        self.client.begin_read();
        // The session comes back only if all went well.
        let mut session = match self.session.take() {
            Some(session) => session,
            None => Session::start(&self.client).await?,
        };
        session.has_news = false;
        let list = session.read(&format!("/{}", self.client.registry.key)).await?;
        self.session = Some(session);
        self.client.end_read();
        Ok(list)
    }
}

impl Provider for ZooKeeper {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { self.text().await.map(Into::into) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            let session = self.session.as_mut().ok_or("the session has ended")?;
            let news = session.wait().await;
            if news.is_err() {
                self.session = None;
            }
            news
        })
    }
}

/// A connection to a server, which reports changes of all that was read.
struct Session {
    wire: Wire,
    /// The mark of the last request.
    mark: i32,
    /// Whether a change was reported.
    has_news: bool,
}

impl Session {
    async fn start(client: &RegistryClient) -> Result<Self, Failure> {
        let mut session = Self { wire: Wire::new(client.connect().await?), mark: 0, has_news: false };
        let mut hello = Vec::new();
        // Protocol version 0, and no change seen yet.
        hello.extend([0; 4 + 8]);
        hello.extend((SESSION.as_millis() as i32).to_be_bytes());
        // A new session, without a password.
        hello.extend([0; 8]);
        push_bytes(&mut hello, &[0; 16]);
        session.send(&hello).await?;
        session.wire.receive(parse_frame).await?;
        if let Some(password) = client.secret().await? {
            let mut login = vec![0; 4];
            push_bytes(&mut login, b"digest");
            push_bytes(
                &mut login,
                format!("{}:{password}", client.registry.user.as_deref().unwrap_or_default()).as_bytes(),
            );
            session.exchange(AUTHENTICATE_MARK, AUTHENTICATE, &login).await?.map_err(describe)?;
        }
        Ok(session)
    }

    /// Reads the data of all children, and asks for a report of each change.
    async fn read(&mut self, path: &str) -> Result<String, Failure> {
        let children = match self.ask(GET_CHILDREN, path).await? {
            Ok(answer) => parse_children(&answer)?,
            Err(NO_NODE) => {
                // Reports when the node is there. If it is there by now, it is read again at once.
                let is_there = self.ask(EXISTS, path).await?.is_ok();
                self.has_news |= is_there;
                return Ok(String::new());
            }
            Err(error) => return Err(describe(error)),
        };
        let mut list = String::new();
        for child in children {
            match self.ask(GET_DATA, &format!("{}/{child}", path.trim_end_matches('/'))).await? {
                Ok(answer) => {
                    let data = parse_data(&answer)?;
                    list.push_str(if data.trim().is_empty() { &child } else { &data });
                    list.push('\n');
                }
                // The child has gone in the meantime.
                Err(NO_NODE) => {}
                Err(error) => return Err(describe(error)),
            }
        }
        Ok(list)
    }

    /// Waits until a change is reported.
    async fn wait(&mut self) -> Result<(), Failure> {
        let mut is_silent = false;
        while !self.has_news {
            match timeout(PING, self.wire.receive(parse_frame)).await {
                Ok(frame) => {
                    let (mark, _) = parse_head(&frame?)?;
                    self.has_news = mark == EVENT;
                    is_silent = false;
                }
                Err(_) if is_silent => return Err("the server does not answer any more".into()),
                Err(_) => {
                    self.send(&[PING_MARK.to_be_bytes(), PING_REQUEST.to_be_bytes()].concat()).await?;
                    is_silent = true;
                }
            }
        }
        Ok(())
    }

    /// Sends a request about a node that also asks for a report of its next change.
    async fn ask(&mut self, kind: i32, path: &str) -> Result<Result<Vec<u8>, i32>, Failure> {
        let mut request = Vec::new();
        push_bytes(&mut request, path.as_bytes());
        request.push(1);
        self.mark = self.mark.wrapping_add(1).max(1);
        self.exchange(self.mark, kind, &request).await
    }

    /// Sends a request and returns the answer without its head, or the number of an error.
    async fn exchange(&mut self, mark: i32, kind: i32, request: &[u8]) -> Result<Result<Vec<u8>, i32>, Failure> {
        self.send(&[&mark.to_be_bytes(), &kind.to_be_bytes(), request].concat()).await?;
        loop {
            let mut frame = self.wire.receive(parse_frame).await?;
            let (answered, error) = parse_head(&frame)?;
            self.has_news |= answered == EVENT;
            if answered == mark {
                frame.drain(..HEAD_BYTES);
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
        -102 => Failure::new("only some users may read it", "write zookeeper://USER@HOST/PATH?password=FILE"),
        -115 => "ZooKeeper refuses the password".into(),
        _ => format!("ZooKeeper answers with error {error}").into(),
    }
}

/// Length of the head of an answer: mark, version and error.
const HEAD_BYTES: usize = 4 + 8 + 4;

/// Appends bytes after their length.
fn push_bytes(to: &mut Vec<u8>, bytes: &[u8]) {
    to.extend((bytes.len() as i32).to_be_bytes());
    to.extend(bytes);
}

/// Takes a number from the start of the bytes.
fn take_number(bytes: &mut &[u8]) -> Result<i32, String> {
    let (number, rest) = bytes.split_first_chunk().ok_or(NOT_ZOOKEEPER)?;
    *bytes = rest;
    Ok(i32::from_be_bytes(*number))
}

const NOT_ZOOKEEPER: &str = "the answer is not from ZooKeeper";

/// Takes a text after its length from the start of the bytes. The length -1 stands for an empty text.
fn take_text(bytes: &mut &[u8]) -> Result<String, String> {
    let length = usize::try_from(take_number(bytes)?.max(0)).unwrap_or_default();
    let (text, rest) = bytes.split_at_checked(length).ok_or(NOT_ZOOKEEPER)?;
    *bytes = rest;
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Parses a frame: its length, and then its content. See [`Parser`](super::connection::Parser).
pub(super) fn parse_frame(mut bytes: &[u8]) -> Result<Option<(Vec<u8>, usize)>, String> {
    if bytes.len() < 4 {
        return Ok(None);
    }
    let length = usize::try_from(take_number(&mut bytes)?).ok().filter(|length| *length <= BYTES_MAX);
    let length = length.ok_or(NOT_ZOOKEEPER)?;
    Ok(bytes.get(..length).map(|frame| (frame.to_vec(), 4 + length)))
}

/// Returns the mark and the error of an answer.
pub(super) fn parse_head(mut frame: &[u8]) -> Result<(i32, i32), String> {
    let mark = take_number(&mut frame)?;
    let mut error = frame.get(8..).ok_or(NOT_ZOOKEEPER)?;
    Ok((mark, take_number(&mut error)?))
}

/// Returns the names in an answer about the children of a node.
pub(super) fn parse_children(mut answer: &[u8]) -> Result<Vec<String>, String> {
    let count = usize::try_from(take_number(&mut answer)?.max(0)).unwrap_or_default();
    if count > LINES_MAX {
        return Err(format!("the list has more than {LINES_MAX} lines"));
    }
    (0..count).map(|_| take_text(&mut answer)).collect()
}

/// Returns the data in an answer about a node.
pub(super) fn parse_data(mut answer: &[u8]) -> Result<String, String> {
    take_text(&mut answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_and_answers_are_parsed() {
        let mut answer = vec![0, 0, 0, 2];
        push_bytes(&mut answer, b"a");
        push_bytes(&mut answer, b"b");
        assert_eq!(parse_children(&answer), Ok(vec!["a".to_owned(), "b".to_owned()]));
        assert!(parse_children(&answer[..9]).is_err());
        assert_eq!(parse_data(&(-1_i32).to_be_bytes()), Ok(String::new()));

        let mut frame = [7_i32.to_be_bytes(), [0; 4], [0; 4], NO_NODE.to_be_bytes()].concat();
        assert_eq!(parse_head(&frame), Ok((7, NO_NODE)));
        let mut bytes = Vec::new();
        push_bytes(&mut bytes, &frame);
        assert_eq!(parse_frame(&bytes[..bytes.len() - 1]), Ok(None));
        assert_eq!(parse_frame(&bytes), Ok(Some((frame.clone(), bytes.len()))));
        frame.truncate(HEAD_BYTES - 1);
        assert!(parse_head(&frame).is_err());
        assert!(parse_frame(&(-5_i32).to_be_bytes()).is_err());
    }
}
