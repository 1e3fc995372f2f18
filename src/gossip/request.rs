//! The requests that members send to a balancer over TLS. Each is one byte for its kind, then its content. This module
//! does no I/O.

use scrimp_model::document::{DocumentDigest, Topic};

/// Maximum length of an encoded request.
pub(super) const REQUEST_BYTES_MAX: usize = 1 + crate::record::CATALOG_BYTES_MAX;

/// The first byte of each kind of request.
const HELLO: u8 = 1;
const APPS: u8 = 2;
const DOCUMENT: u8 = 3;

/// A request to a balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// Checks whether the receiver is a balancer of this cluster, after it did not reply over UDP. Has the cluster's
    /// name and the sender's version of scrimp, separated by a space. The response is the receiver's version. Further
    /// words in the request or the response are ignored.
    Hello(&'a str, &'a str),
    /// Delivers the sender's encoded applications, if they are too large for its member record in the gossip.
    Apps(&'a [u8]),
    /// Requests a piece of the data that balancers share, such as routes, by its digest. Without a digest, requests the
    /// topic's newest index, which lists those digests.
    Document(Topic, Option<DocumentDigest>),
}

impl<'a> Request<'a> {
    pub(super) fn encode(self) -> Vec<u8> {
        match self {
            Self::Hello(cluster, version) => [&[HELLO], cluster.as_bytes(), b" ", version.as_bytes()].concat(),
            Self::Apps(apps) => [&[APPS], apps].concat(),
            Self::Document(topic, None) => vec![DOCUMENT, topic as u8],
            Self::Document(topic, Some(digest)) => [&[DOCUMENT, topic as u8][..], &digest].concat(),
        }
    }

    /// Decodes a request. Returns `None` if it is malformed.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        Some(match bytes {
            [HELLO, words @ ..] => {
                let mut words = str::from_utf8(words).ok()?.split(' ');
                Self::Hello(words.next()?, words.next()?)
            }
            [APPS, apps @ ..] => Self::Apps(apps),
            [DOCUMENT, topic] => Self::Document(Topic::from_byte(*topic)?, None),
            [DOCUMENT, topic, digest @ ..] => Self::Document(Topic::from_byte(*topic)?, Some(*digest.first_chunk()?)),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_survives_encoding() {
        let documents = [None, Some([7; 16])].map(|digest| Request::Document(Topic::Certificates, digest));
        for request in [Request::Hello("shop", "0.1.0"), Request::Apps(b"apps")].into_iter().chain(documents) {
            assert_eq!(Request::decode(&request.encode()), Some(request));
        }
    }

    #[test]
    fn malformed_requests_are_refused() {
        for bytes in [&[][..], &[0], &[1, 255], &[3], &[3, 255], &[3, Topic::State as u8, 1], &[4, 1]] {
            assert_eq!(Request::decode(bytes), None, "{bytes:?}");
        }
    }
}
