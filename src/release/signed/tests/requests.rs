//! Tests of requests that the script would not send.

use std::io::{self, Read};

use super::*;

const DEPLOY: &str = "scrimp-publish 1\naction deploy\nsite shop\n\n";

fn part(name: &str, parcel: &str, key: &Key) -> String {
    let signature = key.sign(parcel).to_string();
    format!("{name} {} {}\n{signature}{parcel}", signature.len(), parcel.len())
}

#[test]
#[ignore = "needs ssh-keygen"]
fn request_that_is_cut_anywhere_is_incomplete() {
    let key = Key::new();
    let chain = cluster_of(&key.public());
    let parts = part("variables", &variables(&chain, "A=1"), &key)
        + &part("machines", &machines(&chain, "web-*"), &key)
        + &part("code", &code(&chain, "archive"), &key);
    let request = format!("{DEPLOY}{parts}end\n").into_bytes();

    read_request(&request[..], &chain, io::sink()).unwrap();
    for length in 0..request.len() {
        let result = read_request(&request[..length], &chain, io::sink());
        assert!(matches!(result, Err(RequestError::Incomplete)), "{length}: {result:?}");
    }

    let full_disk = &mut [0; 10][..];
    assert!(matches!(read_request(&request[..], &chain, full_disk), Err(RequestError::Write(_))));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn bad_request_is_refused_before_its_code_is_stored() {
    let (key, stranger) = (Key::new(), Key::new());
    let chain = cluster_of(&key.public());
    let start = DEPLOY.to_owned() + &part("machines", &machines(&chain, "web-*"), &key);

    for (request, message) in [
        (String::new(), "does not begin with `scrimp-publish 1`"),
        ("scrimp-publish 1\n".to_owned(), "does not end"),
        ("scrimp-publish 1\naction format\n\n".to_owned(), "action is not valid"),
        ("scrimp-publish 1\naction ask\nwatch 25h\n\n".to_owned(), "from 1ms to 24h"),
        ("scrimp-publish 1\naction ask\nforce yes\n\n".to_owned(), "unknown key force"),
        ("scrimp-publish 1\naction ask\n\n".to_owned(), "lacks `end`"),
        ("scrimp-publish 1\naction ask\ndeadline 16m\n\n".to_owned(), "from 1s to 15m"),
        (DEPLOY.to_owned(), "lacks `machines`"),
        (start.clone(), "lacks `code`"),
        (format!("{DEPLOY}{}", part("machines", &code(&chain, ""), &key)), "not signed as machines"),
        (format!("{start}code 300 {}\n", PARCEL_BYTES_MAX + 1), "more than 1 GiB"),
        (format!("{start}code {} 1\n", u64::MAX), "signature is not"),
        (format!("{DEPLOY}local-variables 0 {}\n", u64::MAX), "more than 256 KiB"),
        (format!("{DEPLOY}variables 0 3\nA=1"), "signature is not"),
        (format!("{DEPLOY}{}", part("variables", &code(&chain, ""), &key)), "not signed as variables"),
        (format!("{start}{}", part("code", &code(&chain, ""), &stranger)), "is not a deployer's"),
    ] {
        let mut stored = Vec::new();
        let error = read_request(request.as_bytes().chain(io::repeat(b'x')), &chain, &mut stored).unwrap_err();
        assert!(error.to_string().contains(message), "{request}: {error}");
        assert!(stored.is_empty(), "{request}");
    }
}

#[test]
#[ignore = "needs ssh-keygen"]
fn machines_are_those_of_the_code_and_prove_nothing_once_changed() {
    let key = Key::new();
    let chain = cluster_of(&key.public());
    let read = |selector| {
        let parts = part("machines", &machines(&chain, selector), &key) + &part("code", &code(&chain, ""), &key);
        read_request(format!("{DEPLOY}{parts}end\n").as_bytes(), &chain, io::sink())
    };
    assert!(read("db").unwrap_err().to_string().contains("the code has others"));

    let Ok(Request::Deploy { machines, .. }) = read("web-*") else { panic!("no code") };
    assert_eq!(machines.verify(&chain, &shop()), Ok("web-*".parse().unwrap()));
    assert_eq!(machines.verify(&chain, &"blog".parse().unwrap()), Err(Refusal::OtherSite(shop())));
    let changed = StoredMachines { parcel: machines.parcel.replace("web-*", "db"), ..*machines };
    assert_eq!(changed.verify(&chain, &shop()), Err(Refusal::Changed));
}

/// Returns the most memory that this process has had, in KiB.
fn peak_memory() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap().parse().unwrap()
}

#[test]
#[ignore = "long: hashes 1 GiB, and needs ssh-keygen"]
fn largest_release_takes_little_memory() {
    let key = Key::new();
    let chain = cluster_of(&key.public());
    let path = key.0.path().join("large");
    fs::write(&path, code(&chain, "")).unwrap();
    fs::File::options().write(true).open(&path).unwrap().set_len(PARCEL_BYTES_MAX).unwrap();

    let mut command = Command::new("ssh-keygen");
    run(command
        .env_remove("SSH_AUTH_SOCK")
        .args(["-Y", "sign", "-n", "scrimp-parcel", "-f"])
        .args([&key.path(), &path]));
    let signature = fs::read_to_string(path.with_extension("sig")).unwrap();
    let machines = part("machines", &machines(&chain, "web-*"), &key);
    let start = format!("{DEPLOY}{machines}code {} {PARCEL_BYTES_MAX}\n{signature}", signature.len());

    let before = peak_memory();
    let request = start.as_bytes().chain(fs::File::open(path).unwrap()).chain(&b"end\n"[..]);
    let Request::Deploy { code, .. } = read_request(request, &chain, io::sink()).unwrap() else { panic!("no code") };
    assert_eq!(code.size(), PARCEL_BYTES_MAX);

    let growth = peak_memory().saturating_sub(before);
    assert!(growth < 16 * 1024, "{growth} KiB");
}
