//! Tests of signatures and parcels.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};
use ssh_key::encoding::Encode;
use ssh_key::public::{Ed25519PublicKey, KeyData, SkEcdsaSha2NistP256, SkEd25519};
use ssh_key::{HashAlg, LineEnding, Mpint, PublicKey, SshSig};

use super::*;
use crate::signed::parcel::TEXT_BYTES_MAX;

#[test]
#[ignore = "needs ssh-keygen"]
fn each_type_of_key_signs_and_no_byte_may_change() {
    for (kind, bits) in [("ed25519", 256), ("ecdsa", 256), ("ecdsa", 384), ("ecdsa", 521), ("rsa", 2048)] {
        let key = Key::of_type(kind, bits);
        let chain = cluster_of(&key.public());
        let parcel = code(&chain, "archive");

        let verified = verify_code(&parcel, &key, &chain).unwrap();
        assert_eq!(verified.digest(), Digest::of(parcel.as_bytes()));
        assert_eq!(verified.signer().to_string(), format!("{} ada@laptop", key.fingerprint()));
        assert_eq!(&parcel[verified.content().archive_offset as usize..], "archive");

        for position in 0..parcel.len() {
            let mut changed = parcel.clone().into_bytes();
            changed[position] ^= 1;
            let result = Verified::<Code>::from_parcel(&changed, verified.signature().clone(), &chain, &shop());
            assert_eq!(result.unwrap_err(), Refusal::Changed, "{kind} {bits}, byte {position}");
        }
    }
}

#[test]
#[ignore = "needs ssh-keygen"]
fn ecdsa_numbers_with_leading_zeros_are_accepted() {
    // With this curve, every second number is a byte shorter than its field.
    let key = Key::of_type("ecdsa", 521);
    let chain = cluster_of(&key.public());
    for _ in 0..10 {
        verify_code(&code(&chain, ""), &key, &chain).unwrap();
    }
}

#[test]
#[ignore = "needs ssh-keygen"]
fn signature_may_use_sha256_but_no_other_namespace() {
    let key = Key::new();
    let chain = cluster_of(&key.public());
    let parcel = code(&chain, "archive");

    let signature = key.sign_with(&parcel, &["-n", "scrimp-parcel", "-O", "hashalg=sha256"]).parse().unwrap();
    Verified::<Code>::from_parcel(parcel.as_bytes(), signature, &chain, &shop()).unwrap();
    assert_eq!(key.sign_with(&parcel, &["-n", "git"]).parse::<Signature>(), Err(InvalidSignature));
}

/// Signs as a security key does. Returns the public key and the signature.
fn sign_as_device(parcel: impl Fn(&str) -> String, is_ecdsa: bool, flags: u8) -> (String, String) {
    let ed25519 = Ed25519KeyPair::generate().unwrap();
    let ecdsa = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    let key = if is_ecdsa {
        let point = ecdsa.public_key().as_ref().try_into().unwrap();
        KeyData::SkEcdsaSha2NistP256(SkEcdsaSha2NistP256::new(point, "ssh:"))
    } else {
        KeyData::SkEd25519(SkEd25519::new(Ed25519PublicKey(ed25519.public_key().as_ref().try_into().unwrap()), "ssh:"))
    };
    let public = PublicKey::from(key.clone()).to_openssh().unwrap();

    let message = SshSig::signed_data("scrimp-parcel", HashAlg::Sha512, parcel(&public).as_bytes()).unwrap();
    let trailer = [flags, 0, 0, 0, 9];
    let signed = [&Digest::of(b"ssh:").0[..], &trailer, &Digest::of(&message).0].concat();
    let bare = if is_ecdsa {
        let fixed = ecdsa.sign(&aws_lc_rs::rand::SystemRandom::new(), &signed).unwrap();
        fixed.as_ref().chunks(32).flat_map(|number| Mpint::from_bytes(number).unwrap().encode_vec().unwrap()).collect()
    } else {
        ed25519.sign(&signed).as_ref().to_vec()
    };

    let signature = ssh_key::Signature::new(key.algorithm(), [&bare[..], &trailer].concat()).unwrap();
    (public, SshSig::new(key, "scrimp-parcel", HashAlg::Sha512, signature).unwrap().to_pem(LineEnding::LF).unwrap())
}

#[test]
#[ignore = "needs ssh-keygen"]
fn security_key_signs_after_a_touch() {
    let cluster = |keys: &str| Chain::found(Deployers::parse(keys).unwrap(), [0; 32], SystemTime::UNIX_EPOCH);
    for (is_ecdsa, flags) in [(false, 1), (true, 5), (false, 0), (true, 4)] {
        let (public, signature) = sign_as_device(|public| code(&cluster(public), ""), is_ecdsa, flags);
        let (chain, directory) = (cluster(&public), TempDir::new().unwrap());
        let parcel = code(&chain, "");

        // OpenSSH confirms that the imitated device signs correctly.
        fs::write(directory.path().join("signature"), &signature).unwrap();
        fs::write(directory.path().join("parcel"), &parcel).unwrap();
        let check = "ssh-keygen -Y check-novalidate -n scrimp-parcel -s signature <parcel";
        run(Command::new("sh").args(["-c", check]).current_dir(&directory));

        let result = Verified::<Code>::from_parcel(parcel.as_bytes(), signature.parse().unwrap(), &chain, &shop());
        assert_eq!(result.err(), (flags & 1 == 0).then_some(Refusal::Changed));
    }
}

#[test]
#[ignore = "needs ssh-keygen"]
fn parcel_of_another_key_cluster_site_or_kind_is_refused() {
    let (key, stranger) = (Key::new(), Key::new());
    let (chain, other) = (cluster_of(&key.public()), cluster_of(&key.public()));
    let refusal = |parcel: &str, key| verify_code(parcel, key, &chain).unwrap_err();

    assert_eq!(refusal(&code(&chain, ""), &stranger), Refusal::UnknownKey(stranger.fingerprint()));
    assert_eq!(refusal(&code(&other, ""), &key), Refusal::OtherCluster(other.cluster()));
    assert_eq!(refusal(&code(&chain, "").replace("shop", "blog"), &key), Refusal::OtherSite("blog".parse().unwrap()));
    assert_eq!(refusal(&variables(&chain, "A=1"), &key), Refusal::OtherKind("code"));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn signed_header_with_a_bad_value_is_refused() {
    let key = Key::new();
    let chain = cluster_of(&key.public());

    for (good, bad, message) in [
        ("scrimp.toml", "/etc/scrimp.toml", "site-file is not valid"),
        ("scrimp.toml", "a/../../scrimp.toml", "site-file is not valid"),
        ("0123456789ab", "../0123456789ab", "commit is not valid"),
        ("1800000000", "18446744073709551615", "time is not valid"),
        ("web-*", "a, b", "machines is not valid"),
        ("web-*", "web-*\nexpires 1", "unknown key expires"),
    ] {
        let refusal = verify_code(&code(&chain, "").replace(good, bad), &key, &chain).unwrap_err();
        assert!(refusal.to_string().contains(message), "{bad}: {refusal}");
    }
}

#[test]
#[ignore = "needs ssh-keygen"]
fn identity_of_code_depends_neither_on_the_time_nor_on_the_pieces() {
    let key = Key::new();
    let chain = cluster_of(&key.public());
    let parcel = code(&chain, &"\n\narchive".repeat(60_000));
    let whole = verify_code(&parcel, &key, &chain).unwrap();

    let offset = whole.content().archive_offset as usize;
    for size in [1, 7, offset - 1, offset, offset + 1, 65_536] {
        let mut verifier = Verifier::new(whole.signature().clone());
        parcel.as_bytes().chunks(size).try_for_each(|piece| verifier.update(piece)).unwrap();
        assert_eq!(verifier.finish::<Code>(&chain, &shop()).unwrap().content(), whole.content(), "pieces of {size}");
    }

    let is_same =
        |parcel: String| verify_code(&parcel, &key, &chain).unwrap().content().identity == whole.content().identity;
    assert!(is_same(parcel.replace("1800000000", "1800000001")));
    assert!(!is_same(parcel.replace("web-*", "db")));
    assert!(!is_same(parcel.replace("web-*", "web-*\nmigrate true")));
    assert!(!is_same(parcel.replace("scrimp.toml", "staging.toml")));
    assert!(!is_same(format!("{parcel}!")));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn variables_are_limited_and_never_printed() {
    let key = Key::new();
    let chain = cluster_of(&key.public());
    let verify = |file: &str| {
        let parcel = variables(&chain, file);
        Verified::<Variables>::from_parcel(parcel.as_bytes(), key.sign(&parcel), &chain, &shop())
    };

    let largest = "x".repeat(TEXT_BYTES_MAX);
    assert_eq!(verify(&largest).unwrap().content().file(), largest.as_bytes());
    assert_eq!(verify(&format!("{largest}x")).unwrap_err(), Refusal::TextTooLarge);
    assert_eq!(format!("{:?}", verify("A=1").unwrap().content()), format!("{:?}", verify("B=2").unwrap().content()));
}
