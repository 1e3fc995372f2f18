//! Recognises the requests with which a certificate authority checks a name over HTTP (RFC 8555, 8.3).

/// The folder of all challenges.
const FOLDER: &str = "/.well-known/acme-challenge/";
/// Maximum length of a token. Let's Encrypt's have 43 characters.
const TOKEN_BYTES_MAX: usize = 128;

/// Returns the token in the path of a challenge, or `None` if the path is another one.
pub(super) fn token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(FOLDER)?;
    let is_token = (1..=TOKEN_BYTES_MAX).contains(&token.len())
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    is_token.then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_tokens_are_challenges() {
        let path = |token: &str| format!("{FOLDER}{token}");
        let longest = "x".repeat(TOKEN_BYTES_MAX);
        for good in ["a", "aB-_9", &longest] {
            assert_eq!(token(&path(good)), Some(good));
        }
        for bad in ["", "a.b", "a/b", "a?b", "..", "%41", "<script>", &format!("{longest}x")] {
            assert_eq!(token(&path(bad)), None, "{bad}");
        }
        assert_eq!(token("/acme-challenge/a"), None);
    }
}
