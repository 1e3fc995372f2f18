use scrimp_model::app::{Rule, Switch};

use super::*;

/// Builds an application from `key=value` words like those of `--app`. Its name is `shop`, unless a word sets another.
fn app(words: &str) -> App {
    let mut app = App::new("shop".parse().unwrap(), Protocol::Http, Port::new(8000).unwrap(), HTTP_PORT);
    app.paths.clear();

    let mut rules = vec![Rule::default()];
    for (key, value) in words.split_whitespace().map(|word| word.split_once('=').unwrap()) {
        let rule = rules.last_mut().unwrap();
        let headers = || vec![value.parse::<FixedHeader>().unwrap()].try_into().unwrap();
        match key {
            "name" => app.name = value.parse().unwrap(),
            "listen" => app.listen = value.parse().unwrap(),
            "domain" => app.domains.push(value.parse().unwrap()),
            "path" => app.paths.push(value.parse().unwrap()),
            "canonical" => app.settings_mut().canonical = Some(value.parse().unwrap()),
            "strip-path" => app.settings_mut().strip_path = true,
            "rewrite-location" => app.settings_mut().keeps_location = true,
            "rule" => rules.push(Rule::new(value.parse().unwrap())),
            "client" => rule.clients = Some(vec![value.parse().unwrap()].try_into().unwrap()),
            "redirect" => rule.redirect = Some(value.parse().unwrap()),
            "respond" => rule.respond = Some(Switch::On((value.parse().unwrap(), String::new()).try_into().unwrap())),
            "header" => rule.headers = headers(),
            "request-header" => rule.request_headers = headers(),
            _ => panic!("unknown key {key}"),
        }
    }

    app.settings_mut().root = rules.remove(0);
    app.settings_mut().rules = rules;
    app.normalize();
    app
}

/// Builds a site from applications that `;` separates. Those named `other` belong to another site.
fn site(apps: &str) -> Site {
    let apps = apps.split(';').filter(|words| !words.is_empty()).map(app);
    let (neighbours, apps) = apps.partition(|app| app.name.as_str() == "other");
    Site { apps, neighbours, survey: Survey::default() }
}

/// Opens `url`, which is a host and a path. `program` returns the response to each request. Returns these requests,
/// followed by the result.
fn open(apps: &str, url: &str, program: impl Fn(&Request) -> Response) -> String {
    open_site(&site(apps), url, program)
}

fn open_site(site: &Site, url: &str, program: impl Fn(&Request) -> Response) -> String {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let host = (!host.is_empty()).then(|| host.to_owned());
    let mut visit = Visit::new(site, Address { entrance: Entrance::of(&site.apps[0]), host, path: path.to_owned() });

    let mut lines = Vec::new();
    let mut step = visit.step();
    while let VisitStep::Send(request) = step {
        let host = request.host.clone().unwrap_or_else(|| "127.0.0.1:8000".to_owned());
        lines.push(format!("{} {host}{}", request.app, request.target));
        step = visit.record(Response { host, ..program(&request) });
    }

    let VisitStep::Done(result) = step else { unreachable!() };
    lines.dedup();
    lines.push(result.to_string());
    lines.join(", ")
}

fn ok(_: &Request) -> Response {
    Response { status: 200, ..Response::default() }
}

/// Returns a program that redirects `from` to `to`, and serves all other pages.
fn redirects(from: &str, to: &str) -> impl Fn(&Request) -> Response {
    move |request| match request.target == from {
        true => Response { status: 302, location: Some(to.to_owned()), ..Response::default() },
        false => ok(request),
    }
}

#[test]
fn settings_apply_as_on_a_balancer() {
    for (apps, url, expected) in [
        ("domain=a.test domain=b.test canonical=b.test", "a.test/x?y", "shop b.test/x?y, returns 200"),
        ("domain=a.test path=/api strip-path=true", "a.test/api", "shop a.test/, returns 200"),
        ("domain=a.test path=/api strip-path=true", "a.test/api/../api/x", "returns 400"),
        ("domain=a.test; name=api domain=a.test path=/api", "a.test/%61pi", "returns 400"),
        ("domain=a.test rule=/x redirect=/y", "a.test/x", "shop a.test/y, returns 200"),
        ("domain=a.test rule=/x redirect=/y header=Location:/x", "a.test/x", "shop a.test/y, returns 200"),
        ("domain=a.test rule=/x respond=503", "a.test/x", "returns 503"),
        ("domain=a.test rule=/x respond=302 header=Location:/x", "a.test/x", "redirects in a loop"),
        ("domain=a.test rule=/x redirect=https://elsewhere.test/", "a.test/x", "returns 301"),
        ("domain=a.test client=10.0.0.1", "a.test/", "shop a.test/, returns 200"),
        ("domain=*.a.test; name=blog domain=b.a.test", "b.a.test/", "blog b.a.test/, returns 200"),
        ("domain=a.test; name=api domain=a.test path=/api", "a.test/api/x", "api a.test/api/x, returns 200"),
    ] {
        assert_eq!(open(apps, url, ok), expected, "{apps}");
    }
}

#[test]
fn redirects_are_followed_only_within_the_site() {
    let two_hosts = "domain=a.test; name=blog domain=b.test";
    for (apps, location, expected) in [
        (two_hosts, "http://b.test/x", "shop a.test/, blog b.test/x, returns 200"),
        (two_hosts, "x?y#z", "shop a.test/, shop a.test/x?y, returns 200"),
        (two_hosts, "https://a.test/", "shop a.test/, redirects in a loop"),
        (two_hosts, "https://login.test/", "shop a.test/, returns 302"),
        (two_hosts, "https://a.test:8443/", "shop a.test/, returns 302"),
        (two_hosts, "mailto:x@a.test", "shop a.test/, returns 302"),
        ("domain=a.test listen=8080", "http://a.test:8080/x", "shop a.test/, shop a.test/x, returns 200"),
        ("domain=a.test; name=other domain=a.test path=/x", "/x", "shop a.test/, returns 302"),
        // An application without domains takes any host, but the internet's other sites do not belong to it.
        (" ", "https://login.test/x", "shop a.test/, returns 302"),
    ] {
        assert_eq!(open(apps, "a.test/", redirects("/", location)), expected, "{apps} to {location}");
    }

    let to_own_address = redirects("/", "http://127.0.0.1:8000/x");
    assert_eq!(open(" ", "/", to_own_address), "shop 127.0.0.1:8000/, shop 127.0.0.1:8000/x, returns 200");
}

#[test]
fn public_page_leads_past_no_protection_of_another_application() {
    let admin = "name=admin domain=a.test path=/x client=10.0.0.1";
    for (apps, expected) in [
        (format!("domain=a.test; {admin}"), "shop a.test/, returns 302"),
        (format!("domain=a.test client=10.0.0.1; {admin}"), "shop a.test/, admin a.test/x, returns 200"),
        ("domain=a.test rule=/x client=10.0.0.1".to_owned(), "shop a.test/, shop a.test/x, returns 200"),
    ] {
        assert_eq!(open(&apps, "a.test/", redirects("/", "/x")), expected, "{apps}");
    }
}

/// Builds a site whose balancer has reported the routes of the applications in `remote`.
fn surveyed(apps: &str, remote: &str) -> Site {
    let route = |app: &App| RemoteRoute {
        listen: app.listen,
        domain: app.domains.first().cloned(),
        path: app.paths[0].clone(),
    };
    let mut surveyed = site(apps);
    surveyed.survey.apps = surveyed.apps.clone();
    surveyed.survey.surroundings.routes = Some(site(remote).apps.iter().map(route).collect());
    surveyed
}

#[test]
fn more_specific_route_of_another_machine_is_another_site() {
    let followed = "shop a.test/, shop a.test/docs/, returns 200";
    for (remote, expected) in [
        ("domain=a.test path=/docs", "shop a.test/, returns 302"),
        ("domain=a.test path=/docs listen=8080", followed),
        ("domain=a.test", followed),
        ("path=/docs", followed),
    ] {
        let site = surveyed("domain=a.test", remote);
        assert_eq!(open_site(&site, "a.test/", redirects("/", "/docs/")), expected, "{remote}");
    }
}

#[test]
fn redirect_to_a_path_that_no_machine_serves_returns_404() {
    let shop = "domain=a.test path=/app";
    let mut other_domain_surveyed = surveyed(shop, "");
    other_domain_surveyed.survey.apps = vec![app("domain=b.test")];

    for (site, status) in [
        (surveyed(shop, ""), 404),
        (surveyed(shop, "domain=b.test; domain=a.test path=/docs"), 404),
        (surveyed(shop, "domain=a.test path=/accounts"), 302),
        (surveyed(shop, "domain=*.a.test; path=/"), 302),
        (surveyed(&format!("{shop}; name=other domain=a.test"), ""), 302),
        (other_domain_surveyed, 302),
        (site(shop), 302),
    ] {
        let result = open_site(&site, "a.test/app/", redirects("/app/", "/accounts/login/"));
        assert_eq!(result, format!("shop a.test/app/, returns {status}"), "{site:?}");
    }
}

#[test]
fn redirect_to_https_fails_only_at_a_host_without_it() {
    let program = |request: &Request| match request.scheme {
        Scheme::Http => redirects("/", &format!("https://{}/", request.host.as_ref().unwrap()))(request),
        Scheme::Https => ok(request),
    };

    for (plain, url, works) in [
        (None, "a.test/", false),
        (Some("a.test"), "a.test/", false),
        (Some("a.test"), "x.b.test/", true),
        (Some("*.b.test"), "y.b.test/", false),
        (Some("*.b.test"), "x.b.test/", true),
    ] {
        let mut site = site("domain=a.test domain=*.b.test domain=x.b.test");
        let host = PlainHost { app: site.apps[0].name.clone(), domain: plain.map(|name: &str| name.parse().unwrap()) };
        site.survey.surroundings.plain_hosts = Some(vec![host]);

        let result = if works { PageResult::Status(200, Duration::ZERO) } else { PageResult::MissingHttps };
        assert_eq!(open_site(&site, url, program), format!("shop {url}, {result}"), "{plain:?}");
    }
}

#[test]
fn stripped_prefix_returns_to_a_location() {
    let apps = "domain=a.test path=/api strip-path=true";
    let rewritten = open(apps, "a.test/api/", redirects("/", "/login"));
    assert_eq!(rewritten, "shop a.test/, shop a.test/login, returns 200");

    let kept = open(&format!("{apps} rewrite-location=false"), "a.test/api/", redirects("/", "/login"));
    assert_eq!(kept, "shop a.test/, returns 302");
}

#[test]
fn redirect_that_waits_for_a_cookie_is_no_loop() {
    let program = |request: &Request| {
        if request.headers.contains(&("cookie".to_owned(), "seen=1".to_owned())) {
            return ok(request);
        }
        Response { cookies: vec!["seen=1; Path=/".to_owned()], ..redirects("/", "/")(request) }
    };
    assert_eq!(open("domain=a.test", "a.test/", program), "shop a.test/, returns 200");
}

#[test]
fn request_has_the_headers_of_the_settings() {
    let program = |request: &Request| {
        assert_eq!(request.headers, [("x-tenant".to_owned(), "7".to_owned())]);
        ok(request)
    };
    assert_eq!(open("domain=a.test request-header=X-Tenant:7", "a.test/", program), "shop a.test/, returns 200");
}

#[test]
fn pages_are_compared_at_each_kept_domain() {
    let describe = |Comparison { new, old, .. }: &Comparison| match old {
        Some(old) => format!("{new} with {old}"),
        None => format!("{new} alone"),
    };

    for (old, new, expected) in [
        ("", "domain=a.test", "a.test/ alone"),
        (" ", " ", "/ with /"),
        ("domain=a.test domain=b.test", "domain=a.test domain=b.test", "a.test/ with a.test/, b.test/ with b.test/"),
        ("domain=a.test domain=b.test", "domain=b.test", "b.test/ with b.test/"),
        ("domain=b.test", "domain=a.test domain=b.test canonical=a.test", "a.test/ alone, b.test/ with b.test/"),
        ("domain=a.test", "domain=b.test", "b.test/ with a.test/"),
        ("domain=a.test", " ", "a.test/ with a.test/"),
        ("domain=a.test", "domain=a.test listen=8080", "a.test/ with a.test/"),
        ("domain=a.test path=/old", "domain=a.test path=/new", "a.test/new alone"),
        (
            "domain=a.test domain=b.test canonical=b.test",
            "domain=a.test domain=b.test canonical=b.test",
            "b.test/ with b.test/",
        ),
    ] {
        let new_site = site(new);
        let comparisons = new_site.comparisons(&new_site.apps[0], &site(old));
        assert_eq!(Vec::from_iter(comparisons.iter().map(describe)).join(", "), expected, "from {old:?} to {new:?}");
    }
}
