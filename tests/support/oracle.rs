//! Detects ambiguous requests: those that two servers could read in two ways (request smuggling). Every request that
//! reaches an origin of a test is checked by AWS's `http_desync_guardian` and by stricter rules of our own. An origin
//! that received an ambiguous request fails its test when it is dropped.

use std::cell::RefCell;
use std::sync::{Arc, Mutex};

use http_desync_guardian::request_analyzer::HttpRequestData;
use http_desync_guardian::{ClassificationReason, RequestSafetyTier};

/// Describes the flaw in a request's head, which must include the final empty line. Returns `None` if the head is valid
/// and unambiguous.
pub fn flaw(head: &[u8]) -> Option<String> {
    let verdict = HttpRequestData::analyze_raw_request(head);
    let is_safe = match verdict.reason {
        // A body on a request such as GET is ambiguous: a server may ignore it, and parse it as the next request. That
        // cannot happen after `Connection: close`, so such a request is safe.
        ClassificationReason::UndefinedContentLengthSemantics
        | ClassificationReason::UndefinedTransferEncodingSemantics => {
            let has = |line: &[u8]| head.windows(line.len()).any(|bytes| bytes.eq_ignore_ascii_case(line));
            has(b"\r\nconnection: close\r\n") || has(b"\r\nconnection: upgrade, close\r\n")
        }
        _ => matches!(verdict.tier, RequestSafetyTier::Compliant | RequestSafetyTier::Acceptable),
    };
    if !is_safe {
        return Some(format!("{:?}, {:?}: {:?}", verdict.tier, verdict.reason, verdict.message));
    }

    strict_flaw(head).map(str::to_owned)
}

/// Checks a request's head against rules that are stricter than those of `http_desync_guardian`. That crate tolerates
/// some of these flaws, because they do not change where a request ends.
fn strict_flaw(head: &[u8]) -> Option<&'static str> {
    let text = head.strip_suffix(b"\r\n\r\n")?;
    let lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').collect();
    let last = lines.len() - 1;

    for (number, line) in lines.iter().enumerate() {
        let line = match line.strip_suffix(b"\r") {
            Some(line) => line,
            None if number == last => line,
            None => return Some("a bare line feed"),
        };

        if line.iter().any(|byte| matches!(byte, 0..=8 | 10..=31 | 127)) {
            return Some("a control byte");
        }
        if number > 0 && !line.iter().take_while(|byte| **byte != b':').all(is_token_byte) {
            return Some("an invalid field name");
        }
    }

    if !lines[0].ends_with(b" HTTP/1.1\r") && !lines[0].ends_with(b" HTTP/1.1") {
        return Some("not HTTP/1.1");
    }

    let count = |name: &[u8]| {
        let prefix = [name, b":"].concat();
        let has_name = |line: &[u8]| line.get(..prefix.len()).is_some_and(|front| front.eq_ignore_ascii_case(&prefix));
        lines.iter().filter(|line| has_name(line)).count()
    };
    match (count(b"host"), count(b"content-length"), count(b"transfer-encoding")) {
        (1, 0 | 1, 0) | (1, 0, 1) => None,
        (1, ..) => Some("more than one field for the body's length"),
        _ => Some("no Host or more than one"),
    }
}

fn is_token_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte)
}

/// The flaws in the requests of one origin, which calls [`RequestFlaws::assert_none`] when it is dropped.
#[derive(Debug, Clone, Default)]
pub struct RequestFlaws(Arc<Mutex<Vec<String>>>);

thread_local! {
    static CURRENT: RefCell<Option<RequestFlaws>> = const { RefCell::new(None) };
}

impl RequestFlaws {
    /// Makes later calls of [`check`] and [`record`] on this thread add their findings to this list.
    pub fn record_for_this_thread(&self) {
        CURRENT.set(Some(self.clone()));
    }

    pub fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    /// Fails the test if there are flaws.
    pub fn assert_none(&self) {
        let flaws = self.all();
        if !std::thread::panicking() {
            assert!(flaws.is_empty(), "the proxy forwarded ambiguous requests:\n{}", flaws.join("\n"));
        }
    }
}

/// Checks a request's head, and records it if it is invalid or ambiguous. Does nothing unless this thread serves a
/// connection of an `Origin` (a test's backend server).
pub fn check(head: &[u8]) {
    if CURRENT.with_borrow(Option::is_some)
        && let Some(flaw) = flaw(head)
    {
        record(&format!("{flaw} in {:?}", String::from_utf8_lossy(head)));
    }
}

/// Records `flaw`, a defect in a received request, for the `Origin` (a test's backend server) that this thread belongs
/// to, if any.
pub fn record(flaw: &str) {
    CURRENT.with_borrow(|current| {
        if let Some(flaws) = current {
            flaws.0.lock().unwrap().push(flaw.to_owned());
        }
    });
}
