//! Reads the key file, and other files that hold secrets.
//!
//! The key file of a balancer has the cluster keys, one per line. The key file of an invited backend has the single
//! line `backend PASS KEY`. All values are hex digits.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use scrimp_gossip::KEYS_MAX;
use scrimp_model::key::ClusterKey;
use scrimp_model::pass::{BackendKey, Credentials, Origin, Pass};
use scrimp_sys::text;

use super::tree::Node;
use super::{source, value};

/// Maximum size of a key file. Four keys with some comments are much shorter.
const FILE_BYTES_MAX: u64 = 16 * 1024;

/// The first word of the line with a backend key.
const BACKEND: &str = "backend";

/// The length of a cluster key in hex digits.
const KEY_DIGITS: usize = 64;

/// Minimum length at which a configured file path is suspected of being the secret itself, pasted by mistake. Error
/// messages must not print such a value.
const SECRET_LENGTH_MIN: usize = 32;

/// The content of a key file.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyFile {
    /// The cluster keys, the one in use first.
    Cluster(Vec<ClusterKey>),
    /// The credential (pass) and the secret key of a backend that has joined by invitation.
    Backend(Credentials),
}

/// Returns a new key as a line for a key file: 64 hex digits.
#[must_use]
pub fn keygen() -> String {
    // `random` uses a cryptographic generator that is seeded by the kernel.
    key_line(&ClusterKey(rand::random()))
}

/// Returns the line for a key in a key file.
#[must_use]
pub fn key_line(key: &ClusterKey) -> String {
    to_hex(&key.0)
}

/// Returns the text of an invited backend's key file, without the final newline.
#[must_use]
pub fn backend_key_text(Credentials { pass, key, .. }: &Credentials) -> String {
    format!(
        "# The key of the backend {}. Do not copy it: each machine needs its own, from `scrimp invite`.\n{BACKEND} {} {}",
        pass.node.name,
        to_hex(&pass.encode()),
        to_hex(&key.0)
    )
}

pub(super) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes pairs of hex digits. Returns `None` for any other text.
fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(pair.first()?)? << 4 | digit(pair.get(1)?)?).ok();
    text.as_bytes().chunks(2).map(byte).collect()
}

/// Reads the path of a file that holds a secret. `what` is "key" or "token", for the error message.
///
/// Some users write the secret itself in place of the path, and an error must not print it. So two kinds of values are
/// rejected without being shown: a long run of hex digits, and the name of a missing file that does not look like a
/// path.
pub(super) fn path_of_secret(what: &str, node: &Node) -> Result<PathBuf, String> {
    let given = value::text(node, "a path in quotes")?;
    let is_key = |word: &str| word.len() >= SECRET_LENGTH_MIN && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    if given.split_whitespace().any(is_key) {
        return Err(format!(
            "expected the path of a file, found a {what}: write the {what} to a file that only scrimp's user can read \
             (mode 0600), and give the path of that file"
        ));
    }

    let path = value::path(node)?;
    let looks_like_path =
        given.starts_with(['/', '.', '~']) || (given.len() < SECRET_LENGTH_MIN && given.contains(['/', '.']));
    if !looks_like_path && is_missing(&path) {
        return Err(format!(
            "expected the path of a file, and there is no such file. The value is not shown, because it may be the {what} \
             itself: write the {what} to a file, and give the path of that file"
        ));
    }

    Ok(path)
}

/// Returns whether `file` is known not to exist. A file that cannot be accessed does not count as missing.
pub(super) fn is_missing(file: &Path) -> bool {
    matches!(file.metadata(), Err(error) if error.kind() == ErrorKind::NotFound)
}

/// Opens a file that holds a secret. Fails if users other than its owner and group can access it.
pub(super) fn open_secret(file: &Path) -> Result<File, String> {
    let shown = file.display();
    let opened = scrimp_sys::paths::open(file).map_err(|error| format!("cannot read {shown}: {error}"))?;
    let metadata = opened.metadata().map_err(|error| format!("cannot read {shown}: {error}"))?;
    if metadata.is_dir() {
        return Err(format!("{shown} is a directory"));
    }

    let mode = metadata.permissions().mode();
    let is_open_to_others = mode & 0o007 != 0;
    if is_open_to_others {
        let mode = mode & 0o777;
        return Err(format!("every user of this machine can access {shown} (mode {mode:03o}): chmod o= {shown}"));
    }
    Ok(opened)
}

/// Reads a file that holds a secret.
pub(super) fn read_secret(file: &Path) -> Result<String, String> {
    text::read(open_secret(file)?, FILE_BYTES_MAX).map_err(|error| format!("cannot read {}: {error}", file.display()))
}

/// Reads the key file of a node.
///
/// # Errors
/// If the file cannot be read, is accessible to all users or is malformed. No error shows a key.
pub fn read_key_file(file: &Path) -> Result<KeyFile, Vec<String>> {
    let shown = file.display();
    let text = read_secret(file).map_err(|error| vec![format!("{error}{}", key_file_fix(file))])?;
    parse_key_file(&text).map_err(|errors| errors.into_iter().map(|error| format!("{shown}{error}")).collect())
}

/// Returns a suggested fix to append to the error about a key file that cannot be read.
fn key_file_fix(file: &Path) -> String {
    if !is_missing(file) {
        return source::unreadable_fix(file).to_owned();
    }
    format!(": scrimp keygen {} on the first balancer; other machines get their key from `scrimp join`", file.display())
}

/// Returns the lines that are neither empty nor comments, with their numbers, counted from 1.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let numbered = text.lines().enumerate().map(|(at, line)| (at + 1, line.trim()));
    numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Parses a key file of either kind. Each error is meant to be appended to the path of the file.
fn parse_key_file(text: &str) -> Result<KeyFile, Vec<String>> {
    let backend_line = lines(text).find_map(|(number, line)| Some((number, line.strip_prefix(BACKEND)?)));
    let Some((number, rest)) = backend_line else {
        return parse_cluster_keys(text).map(KeyFile::Cluster);
    };
    let error = |problem: &str| vec![format!(":{number}: {problem}")];

    // A future format of this line would start with `backend2`. So a digit right after `backend` means that a newer
    // version of scrimp wrote the file.
    if rest.starts_with(|first: char| first.is_ascii_digit()) {
        return Err(error(&format!("the backend key is {}: upgrade this machine", scrimp_model::version::NEWER)));
    }
    if lines(text).count() > 1 {
        return Err(error("a backend key must be the only key in its file: remove the other lines"));
    }

    parse_backend_key(rest).map(KeyFile::Backend).ok_or_else(|| {
        error("the backend key is damaged: move this machine's configuration away, and join with a new invitation")
    })
}

/// Parses the rest of a key file's line `backend PASS KEY`: a backend's credential and its secret key, both in hex.
/// Returns `None` if it is malformed.
fn parse_backend_key(words: &str) -> Option<Credentials> {
    let (pass, key) = words.trim().split_once(' ')?;
    let pass = Pass::decode(&from_hex(pass)?).filter(|pass| pass.origin != Origin::ClusterKey)?;
    let key = BackendKey(from_hex(key.trim())?.try_into().ok()?);
    Some(Credentials { pass: Arc::new(pass), key, cluster_keys: Vec::new() })
}

/// Parses a file with cluster keys. Errors begin with `:LINE: `. They never show the line, because it may be a secret.
fn parse_cluster_keys(text: &str) -> Result<Vec<ClusterKey>, Vec<String>> {
    let mut keys: Vec<ClusterKey> = Vec::new();
    let mut errors = Vec::new();
    for (number, line) in lines(text) {
        match parse_key(line) {
            Ok(key) if keys.contains(&key) => errors.push(format!(":{number}: this key is in the file twice")),
            Ok(key) => keys.push(key),
            Err(error) => errors.push(format!(":{number}: {error}")),
        }
    }

    if keys.len() > KEYS_MAX {
        errors.push(format!(": {} keys, but at most {KEYS_MAX} are allowed: remove old ones", keys.len()));
    }
    if keys.is_empty() && errors.is_empty() {
        errors.push(": the file has no key: write one to it with scrimp keygen".to_owned());
    }

    if errors.is_empty() { Ok(keys) } else { Err(errors) }
}

fn parse_key(line: &str) -> Result<ClusterKey, String> {
    const FIX: &str = "a key is 64 hex digits, as scrimp keygen prints";
    let count = line.chars().count();
    if count != KEY_DIGITS {
        return Err(format!("{count} characters: {FIX}"));
    }

    let key: Option<[u8; 32]> = from_hex(line).and_then(|bytes| bytes.try_into().ok());
    let key = key.ok_or_else(|| format!("not all characters are hex digits: {FIX}"))?;
    if key.iter().all(|byte| *byte == key[0]) {
        return Err(format!("one repeated byte is not a secret: {FIX}"));
    }
    Ok(ClusterKey(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_key_is_read_back() {
        let line = keygen();
        assert_eq!(line.len(), 64);
        assert_ne!(line, keygen());

        let errors = parse_cluster_keys(&format!("# new\n  {}  \r\n\n{line}", line.to_uppercase())).unwrap_err();
        assert_eq!(errors, [":4: this key is in the file twice"]);

        let keys = parse_cluster_keys(&format!("# in use\n  {line}  \r\n\n")).unwrap();
        let shown: String = keys[0].0.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(shown, line);
        assert_eq!(format!("{keys:?}"), "[ClusterKey(MASKED)]");
    }

    #[test]
    fn backend_key_is_read_back_and_stands_alone() {
        let node = scrimp_model::pass::Removals::default().issue(ClusterKey([7; 32]).id(), &"web-1".parse().unwrap());
        let pass = Pass {
            id: [1; 16],
            node,
            origin: Origin::Invitation,
            permissions: scrimp_model::invitation::Permissions::default(),
        };
        let credentials = Credentials::invited(pass, &ClusterKey([7; 32]));

        let text = backend_key_text(&credentials);
        assert_eq!(parse_key_file(&text), Ok(KeyFile::Backend(credentials)));

        for both in [format!("{}\n{text}", keygen()), format!("{text}\n{text}")] {
            assert!(parse_key_file(&both).unwrap_err()[0].contains("the only key"));
        }

        for length in 0..text.len() {
            assert!(parse_key_file(&text[..length]).is_err(), "the first {length} characters");
        }
    }

    #[test]
    fn invalid_key_is_refused_and_not_shown() {
        for (text, expected) in [
            ("", "has no key"),
            ("# nothing\n", "has no key"),
            ("hunter2", ":1: 7 characters"),
            (&"g".repeat(64), "hex digits"),
            (&"ü".repeat(64), "hex digits"),
            (&"0".repeat(64), "not a secret"),
            (&"ab".repeat(32), "not a secret"),
        ] {
            let errors = parse_cluster_keys(text).unwrap_err();
            assert!(errors[0].contains(expected), "{errors:?}");
            assert!(!errors[0].contains("hunter2"), "{errors:?}");
        }

        let keys = |count: usize| (0..count).map(|_| keygen() + "\n").collect::<String>();
        assert_eq!(parse_cluster_keys(&keys(KEYS_MAX)).unwrap().len(), KEYS_MAX);
        assert!(parse_cluster_keys(&keys(KEYS_MAX + 1)).unwrap_err()[0].contains("at most 4"));
    }

    #[test]
    fn secret_in_place_of_its_path_is_not_shown() {
        use crate::error::SourcePosition;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("k".repeat(40));
        std::fs::write(&file, "").unwrap();
        let path = |text: &str| path_of_secret("key", &Node::word(SourcePosition::nowhere(), text));
        let key = keygen();
        let file = file.to_str().unwrap();

        for secret in [
            &key,
            &key[..63],
            &format!("# in use\n{key}\n{key}"),
            "hunter2",
            "aB3/dE+f0123456789aB3/dE+f0123456789aB3=",
        ] {
            let error = path(secret).unwrap_err();
            assert!(error.contains("path of a file") && !error.contains(&secret[..7]), "{error}");
        }

        for valid in ["/no/such/file", "no.key", "keys/cluster", "~/cluster.key", file] {
            assert_eq!(path(valid), Ok(valid.into()));
        }
    }

    #[test]
    fn key_file_readable_by_others_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cluster.key");
        assert!(read_key_file(&file).unwrap_err()[0].contains("scrimp keygen /"));

        std::fs::write(&file, keygen()).unwrap();
        for (mode, is_allowed) in [(0o600, true), (0o640, true), (0o644, false), (0o602, false)] {
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
            match read_key_file(&file) {
                Ok(_) => assert!(is_allowed, "{mode:o}"),
                Err(errors) => assert!(!is_allowed && errors[0].contains("chmod o="), "{mode:o} {errors:?}"),
            }
        }

        assert!(read_key_file(directory.path()).unwrap_err()[0].contains("is a directory"));
    }

    #[test]
    fn format_of_key_files() {
        use scrimp_model::testing::{Growth, check_text};
        let read = |text: &str| parse_key_file(text).ok();
        let text = backend_key_text(&scrimp_model::testing::backend());

        check_text("key-cluster", Growth::Never, &key_line(&ClusterKey(std::array::from_fn(|at| at as u8))), read);
        check_text("key-backend", Growth::Never, &text, read);
        assert!(parse_key_file(&text.replace("\nbackend", "\nbackend2")).unwrap_err()[0].contains("newer version"));
    }
}
