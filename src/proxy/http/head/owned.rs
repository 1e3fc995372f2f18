//! A response head that outlives the buffer from which it was parsed.

use crate::http::head::{Field, Length, ResponseHead};
use crate::http::write::put_response_fields;

/// Memory overhead of one stored header, in addition to its name and value.
const FIELD_BYTES: usize = 64;

/// The status and the end-to-end headers of a response.
#[derive(Debug)]
pub(crate) struct OwnedHead {
    pub(crate) status: u16,
    pub(crate) fields: Vec<(Box<str>, Box<[u8]>)>,
    reason: Box<[u8]>,
}

impl OwnedHead {
    pub(crate) fn new(head: &ResponseHead<'_, '_>) -> Self {
        let mut fields = Vec::with_capacity(head.fields.len());
        put_response_fields(head, |field| fields.push((field.name.into(), field.value.into())));
        Self { status: head.status, fields, reason: head.reason.into() }
    }

    /// Returns the heap memory of this head in bytes.
    pub(crate) fn memory(&self) -> usize {
        let text_bytes: usize = self.fields.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.reason.len() + self.fields.capacity() * FIELD_BYTES + text_bytes
    }

    pub(crate) fn fields(&self) -> Vec<Field<'_>> {
        self.fields.iter().map(|(name, value)| Field { name, value }).collect()
    }

    /// Returns a borrowed head with the stored status and reason phrase, and the given `fields` and `length`.
    pub(crate) fn with<'h>(&'h self, fields: &'h [Field<'h>], length: Length) -> ResponseHead<'h, 'h> {
        ResponseHead {
            status: self.status,
            reason: &self.reason,
            text: &[],
            fields,
            has_connection_options: false,
            length,
            may_trail: false,
            keeps_alive: true,
            upgrade: None,
            request_id: None,
            added: &[],
        }
    }
}
