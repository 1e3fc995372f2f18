//! Hides the secrets in a URL. Each URL from the configuration, service discovery or a client passes through here
//! before it is shown.

/// The placeholder that replaces a secret.
const HIDDEN: &str = "***";

/// Returns a URL without its user, password, query and fragment: `https://***@example.com/list?***`.
///
/// `text` need not be a valid URL, and needs no scheme. A password may contain `/`, `?` or `@` that are not
/// percent-encoded. If it is unclear where a secret ends, more is hidden. A string without `@`, `?`, `#` and `://` is
/// returned unchanged.
#[must_use]
pub fn url(text: &str) -> String {
    let start = text.find("://").filter(|at| !text[..*at].contains(['@', '?', '#'])).map_or(0, |at| at + 3);
    let (scheme, rest) = text.split_at(start);
    let (location, query) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));

    let (user, location) = match location.rsplit_once('@') {
        Some((before, after)) if may_be_credentials(before) => (format!("{HIDDEN}@"), after),
        _ => (String::new(), location),
    };

    // Hide everything after the scheme if a password may be anywhere in it. It may reach into the query, as in
    // `https://me:pass?word@host/`, or look like a port, as in `redis://:password`.
    let password_reaches_query = query.contains('@') && (!user.is_empty() || may_be_credentials(location));
    if password_reaches_query || (!scheme.is_empty() && has_invalid_port(location)) {
        return format!("{scheme}{HIDDEN}");
    }

    match query.chars().next() {
        Some(sign) => format!("{scheme}{user}{location}{sign}{HIDDEN}"),
        None => format!("{scheme}{user}{location}"),
    }
}

/// Applies [`url`] to each word with `://` or a query in a message of another program.
#[must_use]
pub fn urls_in(message: &str) -> String {
    let redact = |piece: &str| {
        let word = piece.trim_end();
        let has_query = word.split_once('?').is_some_and(|(_, query)| query.contains('='));
        if word.contains("://") || has_query { url(word) + &piece[word.len()..] } else { piece.to_owned() }
    };
    message.split_inclusive(char::is_whitespace).map(redact).collect()
}

/// Returns whether the text before an `@` may be a user and a password. In `example.com/@name` it is not.
fn may_be_credentials(before: &str) -> bool {
    !before.contains('/') || before.contains([':', '@'])
}

/// Returns whether the first host in `HOST[:PORT][,…][/PATH]` is followed by a colon and something else than a number.
fn has_invalid_port(location: &str) -> bool {
    let server = location.split(['/', ',']).next().unwrap_or_default();
    let without_ipv6 = server.rsplit(']').next().unwrap_or_default();
    without_ipv6.split_once(':').is_some_and(|(_, port)| !port.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_without_secrets_stays() {
        for text in
            ["", "web:80x", "https://a.test/@me", "http://[::1]:81/", "etcd://a:1,b:2/web", "file:///a", "ü://ü"]
        {
            assert_eq!(url(text), text);
        }
    }

    #[test]
    fn user_password_and_query_are_hidden() {
        for (text, shown) in [
            ("https://me:pw@a.test:8443/x?token=t", "https://***@a.test:8443/x?***"),
            ("rediss://:pw@a.test/web", "rediss://***@a.test/web"),
            ("https://token@a.test", "https://***@a.test"),
            ("https://a.test/cb#token=t", "https://a.test/cb#***"),
            ("https://a.test/reset?mail=me@b.test&token=t", "https://a.test/reset?***"),
            ("/up?key=k&next=https://a.test", "/up?***"),
            ("me:pw@a.test:7377", "***@a.test:7377"),
            ("https:/me:pw@a.test", "***@a.test"),
            ("s3://id:p/w@bucket/x", "s3://***@bucket/x"),
            ("https://me:p@w@a.test", "https://***@a.test"),
            ("https://me:1?w@a.test", "https://***"),
            ("https://me:p@w/x#y@a.test", "https://***"),
            ("redis://:pw", "redis://***"),
            ("web:80,backend=http://a/,backend=http://me:pw@b/", "web:80,backend=http://***@b/"),
        ] {
            assert_eq!(url(text), shown);
        }

        assert_eq!(urls_in("why? http://me:pw@a/ failed"), "why? http://***@a/ failed");
        assert_eq!(
            urls_in("retries exceeded with url: /api?key=k (refused)"),
            "retries exceeded with url: /api?*** (refused)"
        );
    }
}
