//! Tests how a balancer explains the rules of an application.

use std::fs;

use support::Origin;
use support::node::Cluster;

#[test]
fn explain_names_the_values_and_no_answer_has_a_hash() {
    const SALT: &str = "SaltThatNobodyMaySee..";
    let cluster = Cluster::new();
    let (origin, listen, users) = (Origin::http_line("shop"), cluster.listen().port(), cluster.path("shop.users"));
    fs::write(&users, format!("ann:$2b$04${SALT}{}\n", ".".repeat(31))).unwrap();
    let lb = cluster.balancer("lb", "trusted-proxies = [\"0.0.0.0/0\"]");
    let spec = format!(
        "shop:{},listen={listen},domain=shop.example,path=/a,path=/b,strip-path=true,max-body=25MB,header=X-Powered-By:,\
         rule=/a/admin,client=private,rate=5/m,users={},response-timeout=2m,rule=/b/admin,client=none,\
         rule=/b/old,redirect=/b/new/*",
        origin.port(),
        users.display()
    );
    let backend = cluster.backend("web", &[&spec]);
    lb.wait_ready_backends("shop", 1);

    let url = |path: &str| format!("/v1/explain?url=shop.example:{listen}{path}");
    let notes = |path: &str| lb.json(&url(path))["notes"].to_string();
    let admin = notes("/a/ADMIN/x");
    for expected in [
        "the rule for /a/admin applies",
        "`clients` admits: private; others get 403",
        "`rate` allows each client 5/m at each balancer, and 5 at once",
        "`users` asks for the password of: ann",
        "`max-body` allows 25MB",
        "`strip-path` removes /a, so a backend gets /ADMIN/x",
        "`response-timeout` gives a backend 2m",
        "`headers` removes X-Powered-By",
    ] {
        assert!(admin.contains(expected), "{expected}: {admin}");
    }
    let old = notes("/b/old/1");
    assert!(old.contains("`redirect` sends clients to /b/new/1") && !old.contains("`users`"), "{old}");
    let bare = notes("/a");
    assert!(bare.contains("`strip-path` sends clients to /a/,"), "{bare}");
    assert!(admin.contains("now goes to") && !old.contains("`strip-path`"), "{admin} {old}");
    assert!(!old.contains("now goes to") && !bare.contains("now goes to"), "{old} {bare}");
    assert_eq!(lb.json("/v1/apps")["apps"][0]["path"], serde_json::json!(["/a", "/b"]));
    lb.wait_problem(&["`clients` and `rate` of application shop", "0.0.0.0/0"]);

    assert!(lb.json("/v1/routing").to_string().contains("\"ann\""));
    for node in [&lb, &backend] {
        let paths = ["/v1/status", "/v1/members", "/v1/apps", "/v1/overview", "/v1/events", "/v1/routing", "/metrics"];
        for path in paths.into_iter().chain([url("/a/admin").as_str()]) {
            let (_, text) = node.get(path).unwrap();
            assert!(!text.contains(SALT), "{path}: {text}");
        }
        assert!(!node.log().contains(SALT));
    }
}
