//! Reads `files` and `fallback`: a directory that `scrimp backend` serves itself.

use std::path::{Path, PathBuf};

use crate::section::Section;
use crate::tree::{Node, quote};
use crate::value;

/// The directory that `scrimp backend` serves as an application. Only that node knows it: it is not gossiped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilesConfig {
    /// The absolute path of the directory. It need not exist yet.
    pub directory: PathBuf,
    /// The file to serve for paths that match no file, such as `/index.html`. It starts with `/`, which stands for
    /// `directory`. No segment is empty or starts with a dot, and it has no percent escapes.
    pub fallback: Option<String>,
    /// The release (deployed version) of the site that the application belongs to. `None` if no release was deployed.
    pub release: Option<scrimp_model::name::Release>,
}

/// Reads `files` and `fallback`. Returns `None` if `files` is missing or invalid. Errors are recorded.
pub(super) fn read(section: &mut Section<'_>) -> Option<FilesConfig> {
    let directory = section.take("files", directory);
    let fallback = section.take("fallback", fallback);
    if section.was_given("fallback") && !section.was_given("files") {
        section.add_error(
            section.position("fallback"),
            "fallback refers to a file in `files`: set files, or remove fallback",
        );
    }

    Some(FilesConfig { directory: directory?, fallback, release: None })
}

fn directory(node: &Node) -> Result<PathBuf, String> {
    const EXPECTED: &str = "the absolute path of a directory, like \"/srv/shop/public\"";
    let given = value::text(node, EXPECTED)?;
    if Path::new(given).is_absolute() && !given.contains('\0') {
        return Ok(given.into());
    }
    Err(format!("expected {EXPECTED}, found {}", quote(given)))
}

fn fallback(node: &Node) -> Result<String, String> {
    const EXPECTED: &str = "the path of a file inside `files`, like \"/index.html\"";
    const BYTES_MAX: usize = 256;
    let given = value::text(node, EXPECTED)?;

    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+@".contains(&byte);
    let is_name = |name: &str| !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_plain);
    if given.len() <= BYTES_MAX && given.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_name)) {
        return Ok(given.to_owned());
    }
    Err(format!(
        "expected {EXPECTED} (names of letters, digits and -._~+@ without a leading dot), found {}",
        quote(given)
    ))
}
