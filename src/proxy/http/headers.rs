//! Headers that the proxy sets in a response.

use std::borrow::Cow;

use memchr::memchr3;

use crate::http::head::Field;

/// A header that the proxy sets.
#[derive(Debug)]
pub(crate) struct Header<'a> {
    pub(crate) name: Cow<'a, str>,
    pub(crate) value: Cow<'a, [u8]>,
    /// Whether this header replaces those of the same name in the backend's response. Otherwise it is added to them.
    pub(crate) replaces: bool,
}

impl Header<'_> {
    fn is_one_line(&self) -> bool {
        [self.name.as_bytes(), &self.value].iter().all(|text| memchr3(b'\r', b'\n', 0, text).is_none())
    }

    pub(crate) fn as_field(&self) -> Field<'_> {
        Field { name: &self.name, value: &self.value }
    }
}

/// Headers in the order in which they are sent. An empty list allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Headers<'a>(Vec<Header<'a>>);

impl<'a> Headers<'a> {
    /// Sets a header, replacing any earlier one with that name. The name must be a token, and must not concern the
    /// message's length or its connection. A header with CR, LF or NUL is ignored, because it would allow response
    /// splitting.
    pub(crate) fn set(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) {
        self.push(Header { name: name.into(), value: into_bytes(value.into()), replaces: true });
    }

    /// Like [`Self::set`], but keeps other headers with that name. An empty value adds nothing.
    pub(crate) fn add(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) {
        self.add_bytes(name, into_bytes(value.into()));
    }

    /// Like [`Self::add`], for a value that need not be UTF-8.
    pub(crate) fn add_bytes(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, [u8]>>) {
        self.push(Header { name: name.into(), value: value.into(), replaces: false });
    }

    /// Sets or adds a header.
    pub(crate) fn push(&mut self, header: Header<'a>) {
        let adds_nothing = !header.replaces && header.value.is_empty();
        if !header.is_one_line() || adds_nothing {
            return;
        }

        if header.replaces {
            self.remove(&header.name);
        }
        self.0.push(header);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.0.retain(|header| !header.name.eq_ignore_ascii_case(name));
    }

    /// Whether this list has a header called `name` that replaces the backend's headers of that name.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|header| header.replaces && header.name.eq_ignore_ascii_case(name))
    }

    /// Returns `fields` without the ones that this list replaces, followed by the headers of this list. A header with
    /// an empty value removes fields, but is not added itself.
    pub(crate) fn replace_in<'f>(&'f self, fields: &[Field<'f>]) -> Vec<Field<'f>> {
        let own = self.0.iter().filter(|header| !header.value.is_empty()).map(Header::as_field);
        fields.iter().filter(|field| !self.has(field.name)).copied().chain(own).collect()
    }

    pub(crate) fn as_slice(&self) -> &[Header<'a>] {
        &self.0
    }
}

fn into_bytes(text: Cow<'_, str>) -> Cow<'_, [u8]> {
    match text {
        Cow::Borrowed(text) => text.as_bytes().into(),
        Cow::Owned(text) => text.into_bytes().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_valid_value_of_a_name_holds() {
        let mut headers = Headers::default();
        for (name, value) in [("a", "1"), ("b", "2"), ("A", "3"), ("b", "4\r\nc: 5"), ("d\n", "6"), ("e", "\0")] {
            headers.set(name, value);
        }

        let set: Vec<_> =
            headers.as_slice().iter().map(|header| (&*header.name, str::from_utf8(&header.value).unwrap())).collect();
        assert_eq!(set, [("b", "2"), ("A", "3")]);
    }
}
