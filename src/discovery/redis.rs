//! A list in Redis: the members of a set.

use std::time::Duration;

use super::connection::{Wire, printable};
use super::source::{Listing, Source, Work};
use crate::registry::Directory;

/// Time between two reads. Redis reports changes only if `notify-keyspace-events` is set, or if a client publishes them.
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Redis {
    directory: Directory,
    /// The connection for reads. `None` before the first one and after a failure.
    reads: Option<Wire>,
    /// A connection that receives a message after a change. `None` if Redis does not allow that.
    changes: Option<Wire>,
}

impl Redis {
    pub(super) fn new(directory: Directory) -> Self {
        Self { directory, reads: None, changes: None }
    }

    async fn text(&mut self) -> Result<String, String> {
        let mut wire = match self.reads.take() {
            Some(wire) => wire,
            None => {
                let wire = connect(&self.directory).await?;
                // Subscribe before reading, so that no change between both is missed.
                self.changes = subscribe(&self.directory).await.ok();
                wire
            }
        };
        let members = ask(&mut wire, &["SMEMBERS", &self.directory.key]).await?;
        self.reads = Some(wire);
        Ok(members.join("\n"))
    }
}

impl Source for Redis {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { self.text().await.map(Into::into) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            let Some(wire) = &mut self.changes else { return std::future::pending().await };
            let message = wire.receive(parse_reply).await;
            if message.is_err() {
                (self.reads, self.changes) = (None, None);
            }
            message.map(drop)
        })
    }

    fn interval(&self) -> Duration {
        INTERVAL
    }
}

async fn connect(directory: &Directory) -> Result<Wire, String> {
    let mut wire = Wire::new(directory.connect().await?);
    if let Some(password) = directory.secret().await? {
        let login: Vec<&str> = ["AUTH"].into_iter().chain(directory.user.as_deref()).chain([&*password]).collect();
        ask(&mut wire, &login).await?;
    }
    Ok(wire)
}

/// Returns a connection that receives a message after each change that Redis or a client reports.
async fn subscribe(directory: &Directory) -> Result<Wire, String> {
    let (mut wire, key) = (connect(directory).await?, &directory.key);
    ask(&mut wire, &["SUBSCRIBE", key, &format!("__keyspace@0__:{key}")]).await?;
    // Each of the two channels is confirmed.
    wire.receive(parse_reply).await??;
    Ok(wire)
}

/// Sends a command and returns its reply.
async fn ask(wire: &mut Wire, words: &[&str]) -> Reply {
    let mut command = format!("*{}\r\n", words.len());
    for word in words {
        command.push_str(&format!("${}\r\n{word}\r\n", word.len()));
    }
    wire.send(command.as_bytes()).await?;
    wire.receive(parse_reply).await?
}

/// The elements of a reply, or the text of an error. A reply without an array has one element.
pub(super) type Reply = Result<Vec<String>, String>;

/// Parses one reply. See [`Parser`](super::connection::Parser).
pub(super) fn parse_reply(bytes: &[u8]) -> Result<Option<(Reply, usize)>, String> {
    let Some((kind, text, mut at)) = parse_line(bytes, 0) else { return Ok(None) };
    let elements = match kind {
        b'-' => return Ok(Some((Err(printable(&text)), at))),
        b'*' => parse_length(&text)?,
        _ => {
            at = 0;
            1
        }
    };
    let mut reply = Vec::new();
    for _ in 0..elements {
        let Some((kind, text, end)) = parse_line(bytes, at) else { return Ok(None) };
        at = end;
        if kind != b'$' {
            reply.push(text);
            continue;
        }
        if text == "-1" {
            continue;
        }
        let end = at + parse_length(&text)?;
        let Some(value) = bytes.get(at..end).filter(|_| bytes.len() >= end + 2) else { return Ok(None) };
        reply.push(String::from_utf8_lossy(value).into_owned());
        at = end + 2;
    }
    Ok(Some((Ok(reply), at)))
}

/// Returns the first byte of the line at `start`, the rest of the line, and where the next one begins.
fn parse_line(bytes: &[u8], start: usize) -> Option<(u8, String, usize)> {
    let rest = bytes.get(start..)?;
    let length = rest.windows(2).position(|end| end == b"\r\n")?;
    let (kind, text) = rest[..length].split_first().unwrap_or((&0, &[]));
    Some((*kind, String::from_utf8_lossy(text).into_owned(), start + length + 2))
}

fn parse_length(text: &str) -> Result<usize, String> {
    /// Redis itself has no larger value.
    const MAX: usize = 512 * 1024 * 1024;
    let length = text.parse().ok().filter(|length| *length <= MAX);
    length.ok_or_else(|| "the answer is not from Redis".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_parsed_when_they_are_complete() {
        let all = b"*2\r\n$8\r\n10.0.0.5\r\n:7\r\n+OK\r\n-ERR wrong\r\n$-1\r\n*0\r\n";
        let expected: [Reply; 5] = [
            Ok(vec!["10.0.0.5".to_owned(), "7".to_owned()]),
            Ok(vec!["OK".to_owned()]),
            Err("ERR wrong".to_owned()),
            Ok(vec![]),
            Ok(vec![]),
        ];
        let mut rest = all.as_slice();
        for reply in expected {
            let (found, length) = parse_reply(rest).unwrap().unwrap();
            assert_eq!(found, reply);
            for cut in 0..length {
                assert_eq!(parse_reply(&rest[..cut]), Ok(None));
            }
            rest = &rest[length..];
        }
        assert!(rest.is_empty());
        assert!(parse_reply(b"*x\r\n").is_err());
    }
}
