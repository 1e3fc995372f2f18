//! WordPress, Laravel and MediaWiki from Debian's packages, by guides/php.md.

use support::systemd::Lab;
use support::{promise, repository, require};

use super::fleet::run;
use super::{BACKENDS, LB, blocks, boot_laptop, machines_with_the_package, paste, wait_for_page};

pub(super) const GUIDE: &str = include_str!("../../../../deploy/docs/guides/php.md");
const NGINX: &str = include_str!("../../../../deploy/docs/nginx.md");
const WEB: &str = BACKENDS[0].0;
const BROWSE: &str = "TOOLS=/root/browser node /root/php-sites.mjs";

/// Boots a balancer, a backend and a laptop with a browser.
pub(super) fn machines() -> Lab {
    require::file("/usr/share/wordpress", "wordpress");
    let lab = machines_with_the_package(&["store", "wiki"]);
    lab.run(WEB, &lab.run(LB, "scrimp invite 2>/dev/null"));
    // Initialize the data directory: this computer may lack the files that the first start of MariaDB needs.
    lab.run(WEB, "mariadb-install-db --user=mysql > /dev/null");
    boot_laptop(&lab);
    lab.copy("laptop", &repository("deploy/examples/deploy"), "/root/deploy");
    lab.copy("laptop", &require::tool("browser"), "/root/browser");
    lab.copy("laptop", &repository("tests/tools/php-sites.mjs"), "/root/php-sites.mjs");
    lab
}

/// Publishes a post with an image, and returns the image's URL. Checks that WordPress stores the address of a visitor.
pub(super) fn publish(lab: &Lab, title: &str) -> String {
    let image = run(lab, "laptop", &format!("export $(cat blog/blog.env); {BROWSE} wordpress https://$DOMAIN {title}"));
    let form = format!("comment_post_ID=1&author={title}&email=a@example.org&comment={title}");
    run(
        lab,
        "laptop",
        &format!("get /wp-comments-post.php -d '{form}' -H 'X-Real-IP: 192.0.2.1' --connect-to ::{LB}:"),
    );
    let query = format!("SELECT comment_author_IP FROM blog.wp_comments WHERE comment_author = '{title}'");
    assert_eq!(lab.run(WEB, &format!("mariadb -Ne \"{query}\"")), "10.0.0.99\n");
    image
}

#[test]
#[ignore = "long: needs WordPress, and root for systemd"]
fn wordpress_outlasts_deploys_and_works_behind_nginx() {
    let lab = machines();
    paste(&lab, &blocks(GUIDE)[..1]);
    let image = publish(&lab, "first");
    run(&lab, "laptop", &format!("IMAGE={image}\n{}", include_str!("php_deploys.sh")));

    let settings = NGINX.split("```\n").find(|block| block.starts_with("mode = ")).unwrap();
    lab.run(LB, &format!("sed -i '/^\\[lb\\]/r /dev/stdin' /etc/scrimp/config.toml <<'END'\n{settings}END"));
    lab.run(LB, &blocks(NGINX)[0].script);
    run(&lab, LB, "wait_for 'ss -ltnp sport 443 | grep nginx'");
    run(&lab, "laptop", "wait_for 'get /first/ -I'");
    publish(&lab, "second");
}

#[test]
#[ignore = "long: needs MediaWiki and Laravel, and root for systemd"]
fn mediawiki_saves_an_edit_and_laravel_routes() {
    let lab = machines();
    lab.run("laptop", include_str!("laravel.sh"));
    let mut guide = blocks(GUIDE);
    guide[1].script = guide[1].script.replace("com\"]", "com\"]\nrule = [{ path = '/admin', clients = 'none' }]");
    paste(&lab, &guide[1..]);
    wait_for_page(&lab, "https://store.example.com/orders/7", "order 7 over https");
    run(&lab, "laptop", "DOMAIN=store.$DOMAIN; ends_with 22 403 get /admin
        for path in /index.php/admin /index.phpadmin /index.ph%70/admin //index.php/admin; do ends_with 22 404 get $path; done");
    wait_for_page(&lab, "-L https://wiki.example.com/", "My wiki");
    run(&lab, "laptop", &format!("{BROWSE} mediawiki https://wiki.$DOMAIN Notes"));
}

#[test]
#[ignore = "benchmark: needs WordPress, and root for systemd"]
fn wordpress_costs_as_much_as_with_nginx() {
    let lab = machines();
    paste(&lab, &blocks(GUIDE)[..1]);
    let output = run(&lab, WEB, include_str!("php_cost.sh"));
    let ratio = output.lines().last().unwrap().parse().unwrap();
    promise::at_most("CPU time of a WordPress page", ratio, 1.1, "times that with nginx");
}
