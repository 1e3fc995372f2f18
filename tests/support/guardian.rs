//! Reads the test cases of the crate `http_desync_guardian` from the directory into which Cargo has unpacked it.

use std::path::PathBuf;
use std::{env, fs};

/// The version of `http_desync_guardian` in `Cargo.lock`.
const VERSION: &str = "0.1.3";

/// A request from the test files of `http_desync_guardian`, with its name and the safety tier that those files expect.
#[derive(Debug, Clone, Default)]
pub struct Case {
    pub name: String,
    pub tier: String,
    method: Vec<u8>,
    uri: Vec<u8>,
    version: Vec<u8>,
    headers: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Where to add a `Host` header to a test case that has none, so that the proxy does not reject it for that reason
/// alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostAt {
    Front,
    Back,
}

impl Case {
    /// Returns the request's head as bytes. If the test case has no `Host` header, adds one at the position `host`.
    pub fn head(&self, host: HostAt) -> Vec<u8> {
        let mut head = [&self.method, &b" "[..], &self.uri].concat();
        if !self.version.is_empty() {
            head.push(b' ');
            head.extend_from_slice(&self.version);
        }
        head.extend_from_slice(b"\r\n");

        let has_host = self.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(b"host"));
        let added_host = |at: HostAt| if host == at && !has_host { &b"Host: a.example\r\n"[..] } else { b"" };
        head.extend_from_slice(added_host(HostAt::Front));
        for (name, value) in &self.headers {
            head.extend_from_slice(&[name, &b": "[..], value, b"\r\n"].concat());
        }
        head.extend_from_slice(added_host(HostAt::Back));

        head.extend_from_slice(b"\r\n");
        head
    }
}

/// Reads the test cases from all YAML files of `http_desync_guardian`.
pub fn cases() -> Vec<Case> {
    let directory = source().join("tests");
    let mut files: Vec<PathBuf> = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "yaml"));
    files.sort();
    let cases: Vec<Case> = files.iter().flat_map(|path| parse(&fs::read_to_string(path).unwrap())).collect();

    // Check the numbers of test cases and headers against those known for this version of `http_desync_guardian`. A
    // difference means that `parse` misreads its files.
    let count = |tier: &str| cases.iter().filter(|case| case.tier == tier).count();
    assert_eq!((cases.len(), count("Severe"), count("Ambiguous")), (159, 58, 58), "in {}", directory.display());
    assert_eq!(cases.iter().map(|case| case.headers.len()).sum::<usize>(), 503);

    cases
}

/// Returns the source directory of `http_desync_guardian` in Cargo's cache. It avoids `cargo metadata`, which would
/// download the dependencies of other workspace members.
fn source() -> PathBuf {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".cargo")));
    let registries = home.expect("set CARGO_HOME or HOME").join("registry/src");

    let name = format!("http_desync_guardian-{VERSION}");
    let entries = fs::read_dir(&registries).into_iter().flatten().flatten();
    let found = entries.map(|registry| registry.path().join(&name)).find(|path| path.is_dir());
    found.unwrap_or_else(|| panic!("{name} is not in {}. Run `cargo fetch`, or set CARGO_HOME.", registries.display()))
}

/// Parses the subset of YAML that the test files of `http_desync_guardian` use: lists of maps, one key per line.
fn parse(text: &str) -> Vec<Case> {
    let mut cases: Vec<Case> = Vec::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let indent = line.len() - line.trim_start().len();
        let Some((key, value)) = line.split_once(':') else { continue };
        let key = key.trim();
        let value = scalar(value.trim());
        let words = || String::from_utf8_lossy(&value).into_owned();

        if (indent, key) == (0, "- name") {
            cases.push(Case { name: words(), ..Case::default() });
            continue;
        }

        let Some(case) = cases.last_mut() else { continue };
        match (indent, key) {
            (2, "method") => case.method = value,
            (2, "uri") => case.uri = value,
            (2, "version") => case.version = value,
            (4, "- name") => case.headers.push((value, Vec::new())),
            (6, "value") => case.headers.last_mut().unwrap().1 = value,
            (4, "tier") => case.tier = words(),
            _ => {}
        }
    }
    cases
}

/// Returns the bytes of a YAML scalar: plain, in single or in double quotes.
fn scalar(text: &str) -> Vec<u8> {
    if let Some(inner) = text.strip_prefix('\'') {
        return inner.strip_suffix('\'').unwrap_or(inner).replace("''", "'").into_bytes();
    }
    let Some(inner) = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')) else {
        return text.split(" #").next().unwrap_or_default().trim_end().as_bytes().to_vec();
    };

    let mut bytes = Vec::new();
    let mut rest = inner.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }

        bytes.push(match rest.next().unwrap() {
            b'r' => b'\r',
            b'n' => b'\n',
            b't' => b'\t',
            b'x' => {
                let mut digit = || char::from(rest.next().unwrap()).to_digit(16).unwrap();
                u8::try_from(digit() * 16 + digit()).unwrap()
            }
            other => other,
        });
    }
    bytes
}
