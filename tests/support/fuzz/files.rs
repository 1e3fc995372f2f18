//! Fuzzes the request paths of the static file server: no path may open a file that is hidden, protected or outside of
//! the served directory.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::symlink;

use scrimp_files::{FileRequest, LookupError, Site};
use scrimp_model::app::{AppSettings, Clients, Rule};
use tempfile::TempDir;

/// Input bytes from 128 on expand to these pieces of a path, so that the fuzzer quickly produces whole file names.
const PIECES: [&str; 17] = [
    "/",
    "..",
    "%2e",
    "%2F",
    "%25",
    "%00",
    "site",
    "secret",
    "admin",
    "docs",
    "index",
    ".html",
    ".git",
    "out",
    "in",
    ".well-known",
    "data",
];

/// Creates a tree of files and symlinks, whose subdirectory `site` is the document root. Each file contains its access
/// class: `public`, `admin`, `hidden` or `outside`.
fn directory() -> TempDir {
    let root = tempfile::tempdir().unwrap();
    let files = [
        ("secret", "outside"),
        ("site.html", "outside"),
        ("index.html", "outside"),
        ("site/.git/index", "hidden"),
        ("site/.html", "hidden"),
        ("site/docs/.html", "hidden"),
        ("site/.well-known/.git", "hidden"),
        ("site/data/.htaccess", "Require all denied"),
        ("site/data/index.html", "hidden"),
        ("site/data/docs/index", "hidden"),
        ("site/admin/index.html", "admin"),
        ("site/admin.html", "admin"),
        ("site/index.html", "public"),
        ("site/docs/index.html", "public"),
        ("site/.well-known/index", "public"),
    ];

    for (name, text) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    let links =
        [("out", ".."), ("out.html", "../secret"), ("in", "admin"), ("docs/in", ".."), ("docs/data", "../data/docs")];
    for (name, target) in links {
        symlink(target, root.path().join("site").join(name)).unwrap();
    }
    symlink(root.path().join("secret"), root.path().join("site/secret")).unwrap();

    root
}

/// Requests the path that `bytes` encode from the static file server, and panics if that opens a forbidden file. The
/// first byte selects whether `/index.html` is the fallback for missing files.
pub(super) fn check(bytes: &[u8]) {
    thread_local! {
        static ROOT: TempDir = directory();
    }

    let Some((kind, bytes)) = bytes.split_first() else { return };
    let piece = |byte: &u8| match byte {
        ..128 => char::from(*byte).to_string(),
        _ => PIECES[usize::from(*byte) % PIECES.len()].to_owned(),
    };
    let path: String = bytes.iter().map(piece).collect();

    let admin = Rule { clients: Some(Clients::none()), ..Rule::new("/admin".parse().unwrap()) };
    let site = Site {
        directory: ROOT.with(|root| root.path().join("site")),
        fallback: (kind % 2 == 1).then(|| "/index.html".to_owned()),
        settings: AppSettings { rules: vec![admin], ..AppSettings::default() }.into(),
        ..Site::default()
    };

    let mut text = String::new();
    match site.find(FileRequest { path: &path, prefix: None, accepts_html: true, head: &http::Request::default() }) {
        Ok(mut found) => _ = found.file.read_to_string(&mut text).unwrap(),
        Err(LookupError::Absent | LookupError::Refused | LookupError::Private(_)) => return,
        Err(LookupError::Directory(to)) => {
            return assert!(!to.starts_with("//") && !to.contains('\\'), "{path:?} leads to {to}");
        }
        Err(LookupError::Failed(error)) => panic!("{path:?}: {error}"),
    }

    // The file server may open an admin file only if the request path also matches the balancer's access rule for
    // `/admin`. Otherwise the path would bypass that rule.
    let routed = scrimp_model::path::RequestPath::read(&path);
    let meets_rule = routed.resolved().split('/').nth(1).is_some_and(|first| first.eq_ignore_ascii_case("admin"));
    assert!(text == "public" || (text == "admin" && meets_rule), "{path:?} opens a file that is {text}");
}
