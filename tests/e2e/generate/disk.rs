//! A full disk and a read-only disk under the generated file.

use support::until_ok;

use super::*;

/// Runs `mount`. A disk cannot become read-only while the balancer writes a file, so this waits until it succeeds.
fn mount(arguments: &[&str], directory: &Path) {
    until_ok(&format!("mount {arguments:?}"), || {
        let output = require::command("mount").args(arguments).arg(directory).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(output) }
    });
}

#[test]
#[ignore = "needs nginx and namespaces"]
fn full_or_read_only_disk_leaves_the_last_good_file() {
    let place = Place::new();
    let directory = place.target().with_file_name("");
    mount(&["-t", "tmpfs", "-o", "size=64k", "tmpfs"], &directory);
    fs::write(place.target(), BEFORE).unwrap();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    // Once the file is in use, the temporary files next to it are gone.
    await_problem(&lb, &["in use, checked", "no problems"]);

    let check_kept = |text: &str, reason: &str, fix: &str| {
        await_problem(&lb, &[reason, fix, "the last good file stays in use"]);
        assert!(lb.log().lines().any(|line| line.contains("is not in use") && line.contains(reason)), "{}", lb.log());
        assert_eq!(place.text(), text);
        assert_eq!(place.served("site.example"), BTreeSet::from(["a".to_owned()]));
    };
    let (text, rest) = (place.text(), directory.join("rest"));
    assert!(fs::write(&rest, [0; 64 * 1024]).is_err(), "the disk is not full");
    let mut b = place.backend("b", &["site.example"]);
    check_kept(&text, "No space left on device", "free some space on the disk of");
    fs::remove_file(&rest).unwrap();
    place.await_served(&lb, "site.example", &["a", "b"]);
    await_problem(&lb, &["no problems"]);
    b.node.end();
    place.await_served(&lb, "site.example", &["a"]);

    // The file for `a` alone stays while the disk is read-only.
    let text = place.await_text(&lb, "b is gone", |text| !text.contains("# b\n"));
    mount(&["-o", "remount,bind,ro"], &directory);
    let _c = place.backend("c", &["site.example"]);
    check_kept(&text, "Read-only file system", "mount the disk of");
    mount(&["-o", "remount,bind,rw"], &directory);
    place.await_served(&lb, "site.example", &["a", "c"]);
    await_problem(&lb, &["no problems"]);
    // The temporary directory cannot be removed while it contains a mount.
    assert!(require::command("umount").arg("--lazy").arg(&directory).status().unwrap().success());
}
