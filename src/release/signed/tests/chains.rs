//! Tests of the lists of deployers.

use super::*;

/// Returns the list that follows the newest one of `chain`.
fn next_list(chain: &Chain, keys: &str, keeps: &[&str]) -> String {
    let (cluster, number, previous) = (chain.cluster(), chain.number() + 1, chain.anchor());
    let keeps: String = keeps.iter().map(|parcel| format!("keep {}\n", Digest::of(parcel.as_bytes()))).collect();
    format!(
        "scrimp-parcel 1\nkind deployers\ncluster {cluster}\ntime 1\n\
         number {number}\nprevious {previous}\n{keeps}\n{keys}"
    )
}

fn appended(chain: &Chain, list: &str, signer: &Key) -> Result<Chain, ChainError> {
    let mut chain = chain.clone();
    chain.append(list.as_bytes(), signer.sign(list)).map(|()| chain)
}

/// Returns the chain in which `signer` has handed over to `heir`.
fn handed_over(chain: &Chain, signer: &Key, heir: &Key, keeps: &[&str]) -> Chain {
    appended(chain, &next_list(chain, &heir.public(), keeps), signer).unwrap()
}

/// Returns the stored form of `chain` after a change of its JSON.
fn edited(chain: &Chain, change: impl FnOnce(&mut serde_json::Value)) -> StoredChain {
    let mut json = serde_json::to_value(chain.stored()).unwrap();
    change(&mut json);
    serde_json::from_value(json).unwrap()
}

#[test]
#[ignore = "needs ssh-keygen"]
fn authorized_keys_are_read_as_people_have_them() {
    let (ada, bob) = (Key::new(), Key::of_type("ecdsa", 256));
    let spaced = bob.public().replace("ada@laptop", "Bob's\u{1b} Mac").replace(' ', " \t").replace('\n', "\r\n");
    let bare = ada.public().replace(" ada@laptop\n", "");
    let deployers = Deployers::parse(&format!("\u{feff}# team\r\n\r\n  {spaced}{bare}\n{}", ada.public())).unwrap();

    let shown: Vec<String> = deployers.iter().map(Deployer::to_string).collect();
    assert_eq!(shown, [format!("{} Bob's Mac", bob.fingerprint()), ada.fingerprint()]);
    assert_eq!(Deployers::parse(&deployers.to_string()).as_ref(), Ok(&deployers));

    assert!(deployers.has_same_keys(&Deployers::parse(&(ada.public() + &bob.public())).unwrap()));
    assert!(!Deployers::parse(&ada.public()).unwrap().has_same_keys(&deployers));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn bad_line_is_refused_with_its_number() {
    let key = Key::new();
    let third = |line: &str| Deployers::parse(&format!("# team\r\n{}{line}", key.public())).unwrap_err();

    for options in ["restrict", "cert-authority", r#"no-pty,command="echo 'Log in as \"admin\"';sleep 10""#] {
        assert_eq!(third(&format!("{options} {}", key.public())), InvalidDeployers::Options(3));
    }
    assert_eq!(third(&key.public()[..40]), InvalidDeployers::Malformed(3));
    assert_eq!(third(&fs::read_to_string(key.path()).unwrap()), InvalidDeployers::Malformed(3));
    assert_eq!(third(&Key::of_type("rsa", 1024).public()), InvalidDeployers::Unsupported(3));
    assert_eq!(Deployers::parse("# nobody\n"), Err(InvalidDeployers::Count));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn stored_chain_verifies_from_each_anchor_of_its_own() {
    let (ada, bob, eve) = (Key::new(), Key::new(), Key::new());
    let first = cluster_of(&ada.public());
    let second = handed_over(&first, &ada, &bob, &[]);
    let third = handed_over(&second, &bob, &eve, &["kept"]);

    let stored = edited(&third, |json| json["later-field"] = 1.into());
    for anchor in [first.anchor(), second.anchor(), third.anchor()] {
        assert_eq!(stored.verify(anchor).as_ref(), Ok(&third));
    }
    assert_eq!((third.cluster(), third.number()), (first.anchor(), 3));

    assert_eq!(first.stored().verify(second.anchor()), Err(ChainError::NoAnchor(second.anchor())));
    assert_eq!(cluster_of(&ada.public()).stored().verify(first.anchor()), Err(ChainError::NoAnchor(first.anchor())));
    assert_eq!(edited(&third, |json| json["version"] = 2.into()).verify(first.anchor()), Err(ChainError::Version(2)));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn forged_list_is_refused() {
    let (ada, bob, eve) = (Key::new(), Key::new(), Key::new());
    let first = cluster_of(&ada.public());
    let second = handed_over(&first, &ada, &bob, &[]);
    let list = next_list(&second, &eve.public(), &[]);
    let refusal = |list: &str, signer| appended(&second, list, signer).unwrap_err();

    assert_eq!(refusal(&list, &eve), Refusal::UnknownKey(eve.fingerprint()).into());
    assert_eq!(refusal(&list, &ada), Refusal::RemovedKey(ada.fingerprint()).into());
    assert_eq!(refusal(&list.replace("number 3", "number 4"), &bob), ChainError::NotNext(2));
    assert_eq!(refusal(&list.replace(&second.anchor().to_string(), &"0".repeat(64)), &bob), ChainError::NotNext(2));
    assert_eq!(refusal(&code(&second, &eve.public()), &bob), Refusal::OtherKind("deployers").into());
    assert_eq!(refusal(&next_list(&second, "", &[]), &bob), InvalidDeployers::Count.into());

    let other = cluster_of(&bob.public());
    assert_eq!(refusal(&next_list(&other, &eve.public(), &[]), &bob), Refusal::OtherCluster(other.cluster()).into());

    let added = next_list(&first, &(bob.public() + &eve.public()), &[]);
    let stored = edited(&second, |json| json["later"][0]["parcel"] = added.into());
    assert_eq!(stored.verify(first.anchor()), Err(Refusal::Changed.into()));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn forged_list_before_the_anchor_is_refused() {
    let (ada, eve) = (Key::new(), Key::new());
    let first = cluster_of(&ada.public());

    // A balancer has reported a list of its own as the newest, and the deployer has signed a successor of that one.
    let forged = next_list(&first, &(ada.public() + &eve.public()), &[]);
    let successor = next_list(&appended(&first, &forged, &ada).unwrap(), &ada.public(), &[]);
    let stored = edited(&first, |json| {
        json["later"] = serde_json::json!([
            { "parcel": forged, "signature": eve.sign(&forged) },
            { "parcel": successor, "signature": ada.sign(&successor) },
        ]);
    });

    assert_eq!(stored.verify(Digest::of(successor.as_bytes())), Err(Refusal::UnknownKey(eve.fingerprint()).into()));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn machine_never_returns_to_a_removed_deployer() {
    let (ada, bob) = (Key::new(), Key::new());
    let first = cluster_of(&ada.public());
    let second = handed_over(&first, &ada, &bob, &[]);
    let longer_branch = handed_over(&handed_over(&first, &ada, &ada, &[]), &ada, &ada, &[]);

    let mut machine = first.clone();
    assert_eq!(machine.update(&second.stored()), Ok(true));
    assert_eq!(machine.update(&first.stored()), Ok(false));
    assert_eq!(machine.update(&longer_branch.stored()), Err(ChainError::NoAnchor(second.anchor())));
    assert_eq!(machine, second);
}

#[test]
#[ignore = "needs ssh-keygen"]
fn parcel_of_a_removed_deployer_is_valid_only_while_the_newest_list_keeps_it() {
    let (ada, bob, eve) = (Key::new(), Key::new(), Key::new());
    let first = cluster_of(&ada.public());
    let (kept, dropped) = (code(&first, "kept"), code(&first, "dropped"));
    let second = handed_over(&first, &ada, &bob, &[&kept]);

    let verified = verify_code(&kept, &ada, &second).unwrap();
    assert_eq!(verify_code(&dropped, &ada, &second).unwrap_err(), Refusal::RemovedKey(ada.fingerprint()));
    assert_eq!(verify_code(&kept, &eve, &second).unwrap_err(), Refusal::UnknownKey(eve.fingerprint()));

    assert_eq!(verified.check(&handed_over(&second, &bob, &bob, &[&kept])), Ok(()));
    assert_eq!(verified.check(&handed_over(&second, &bob, &bob, &[])), Err(Refusal::RemovedKey(ada.fingerprint())));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn chain_has_limits() {
    let key = Key::new();
    let mut chain = cluster_of(&key.public());
    let keeping = |count| appended(&chain, &next_list(&chain, &key.public(), &vec![""; count]), &key).err();
    assert_eq!([keeping(KEEPS_MAX), keeping(KEEPS_MAX + 1)], [None, Some(ChainError::TooManyKeeps)]);

    let keys = format!("{}#{}", key.public(), "-".repeat(CHAIN_BYTES_MAX / 20));
    for _ in 0..19 {
        chain = appended(&chain, &next_list(&chain, &keys, &[]), &key).unwrap();
    }
    assert_eq!(appended(&chain, &next_list(&chain, &keys, &[]), &key), Err(ChainError::Full));
}

#[test]
#[ignore = "needs ssh-keygen"]
fn keys_vouch_only_for_a_chain_in_which_they_have_had_a_say() {
    let (ada, bob) = (Key::new(), Key::new());
    let [adas, bobs] = [&ada, &bob].map(|key| Deployers::parse(&key.public()).unwrap());

    let first = cluster_of(&ada.public());
    let second = handed_over(&first, &ada, &bob, &["parcel"]);
    let third = handed_over(&second, &bob, &bob, &[]);

    let vouched = [first, second, third].map(|chain| [chain.is_vouched_by(&adas), chain.is_vouched_by(&bobs)]);
    assert_eq!(vouched, [[true, false], [true, false], [true, true]]);
}

#[test]
#[ignore = "needs ssh-keygen"]
fn removed_key_is_named_while_the_newest_list_keeps_a_parcel() {
    let (eve, ada) = (Key::new(), Key::new());
    let second = handed_over(&cluster_of(&eve.public()), &eve, &ada, &["parcel"]);
    let third = handed_over(&second, &ada, &ada, &["parcel"]);
    let fourth = handed_over(&third, &ada, &ada, &[]);

    let named = |chain: Chain| Vec::from_iter(chain.kept_signers().iter().map(|deployer| deployer.fingerprint()));
    assert_eq!([second, third, fourth].map(named), [vec![eve.fingerprint()], vec![eve.fingerprint()], vec![]]);
}
