//! Checks requests against files on a disk. The directives of a `.htaccess` are separated by semicolons.

use std::fs;
use std::os::unix::fs::symlink;

use super::*;

const FILES: &str =
    "index.php a.css a.log logs/a.txt logs/index.php logs2/a.txt core/install.php core/lib/a.php up/a.jpg";

/// Returns whether a request is refused. It is written as `[METHOD ]TARGET[ HEADER:VALUE]`.
fn is_refused(directory: &str, lines: &str, request: &str) -> bool {
    let temporary = tempfile::tempdir().unwrap();
    let root = &temporary.path().canonicalize().unwrap();
    for file in FILES.split(' ').map(|name| root.join(name)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "text").unwrap();
    }
    symlink("logs", root.join("link")).unwrap();
    fs::write(root.join(directory).join(NAME), lines.replace(';', "\n")).unwrap();

    let request = request.split(' ').fold(Request::builder(), |request, word| match word.split_once(':') {
        _ if word.starts_with('/') => request.uri(word),
        Some((name, value)) => request.header(name, value),
        None => request.method(word),
    });
    let request = request.body(()).unwrap();

    let path = root.join(normalize(request.uri().path()));
    let named = [path.clone(), path.join("index.php"), root.join("index.php")].into_iter().find(|path| path.is_file());
    let named = &named.unwrap();
    let purpose = Purpose::PublishAsSite { administrator: None };
    let candidate = Candidate { root, named, real: &named.canonicalize().unwrap(), purpose };
    candidate.is_protected(Some(&request), &OnceLog::default())
}

/// Each case is a `.htaccess` at the top, the requests that it refuses, and those that it admits.
fn check(cases: &[(&str, &str, &str)]) {
    for (lines, refused, admitted) in cases {
        for (requests, expected) in [(refused, true), (admitted, false)] {
            for request in requests.split(", ").filter(|request| !request.is_empty()) {
                assert_eq!(is_refused("", lines, request), expected, "{request} with {lines}");
            }
        }
    }
}

#[test]
fn rule_or_redirect_with_an_error_refuses() {
    check(&[
        (
            "RewriteRule ^logs/ - [F]",
            "/logs/a.txt, //logs//a.txt, /%6cogs/a.txt, /link/a.txt, /logs/x",
            "/, /logs2/a.txt",
        ),
        (r#"rewriterule "\.LOG$" - [nc,Gone]"#, "/a.log, POST /a.log", "/a.css"),
        ("RewriteRule ^logs/$ - [R=404,L]", "/logs/", "/logs/a.txt"),
        ("RewriteRule !^(index.php|a.css|)$ x [redirect=403]", "/a.log, /page", "/, /a.css"),
        ("RewriteRule ^logs/ [F]", "/logs/a.txt", "/a.css"),
        ("RewriteRule ^a - [R=301];RewriteRule ^a b [E=f]", "", "/a.css"),
        ("RewriteEngine off;RewriteRule ^ - [F]", "", "/a.css"),
        ("<IfModule !mod_rewrite.c>;RedirectMatch 403 .*;</IfModule>", "", "/a.css"),
        ("<IfModule mod_other.c>;RewriteRule ^a - [L];</IfModule>;RewriteRule log - [F]", "/a.log", "/a.css"),
        ("<Files *.log>;RewriteRule ^ - [F];</Files>", "/a.log", "/a.css"),
        ("Redirect 403 /logs", "/logs/a.txt, /logs/, /link/a.txt", "/logs2/a.txt"),
        ("Redirect gone /static/a.log", "/a.log x-forwarded-prefix:/static", "/a.log"),
        (r#"RedirectMatch 404 "(?i)\\.LOG$""#, "/a.log", "/a.css"),
        ("Redirect /a.css /b;Redirect 301 /a.css /b;RedirectMatch 302 css /b", "", "/a.css"),
    ]);

    assert!(is_refused("logs", r"RewriteRule ^a\.txt - [F]", "/link/a.txt"));
    assert!(is_refused("logs", "Redirect 404 /logs/a.txt", "/logs/a.txt"));
    assert!(!is_refused("logs", "RewriteRule ^logs - [F]", "/logs/a.txt"));
}

#[test]
fn only_a_rule_that_keeps_the_file_exempts_it() {
    check(&[
        (r"RewriteRule \.css$ - [L];RewriteRule ^a - [F]", "/a.log", "/a.css"),
        (r"RewriteRule ^(.*\.css)$ $1 [END];RewriteRule ^a - [F]", "/a.log", "/a.css"),
        (
            "RewriteRule !^logs/ - [S=1];RewriteRule txt$ - [F];RewriteRule log$ - [F]",
            "/logs/a.txt, /a.log",
            "/logs2/a.txt",
        ),
        ("RewriteRule ^logs/ - [C];RewriteRule txt$ - [F]", "/logs/a.txt", "/logs2/a.txt, /logs/"),
        ("RewriteRule ^ https://a.example/ [R,L];RewriteRule log - [F]", "/a.log, /login", "/a.css"),
        ("RewriteRule ^ index.php [L];RewriteRule log - [F]", "/a.log", "/a.css, /login"),
        ("RewriteCond %{TIME_HOUR} 12;RewriteRule ^ - [L];RewriteRule log - [F]", "/a.log", "/a.css"),
        (
            "RewriteCond %{TIME_HOUR} 12;RewriteRule ^ - [S=1];RewriteRule ^ - [L];RewriteRule log - [F]",
            "/a.log",
            "/a.css",
        ),
    ]);
}

#[test]
fn conditions_of_a_rule_decide() {
    check(&[
        (
            r"RewriteCond %{QUERY_STRING} base64[^(]*\( [OR];RewriteCond %{QUERY_STRING} (<|%3C)script [NC];RewriteRule .* index.php [F]",
            "/?base64(, /a.css?%3cSCRIPT",
            "/, /a.css?v=1, /page?a=b",
        ),
        (
            r"RewriteCond %{REQUEST_FILENAME} !-f;RewriteCond %{REQUEST_FILENAME} !-d;RewriteRule ^ index.php [L];RewriteCond %{REQUEST_URI} !/core/[^/]*\.php$;RewriteRule ^.+/.*\.php($|/) - [F]",
            "/core/lib/a.php, /logs/",
            "/, /core/install.php, /old/page.php, /a.css",
        ),
        (
            "RewriteCond %{HTTP_REFERER} !=\"\";RewriteCond %{HTTP_REFERER} !^https://a.example/;RewriteRule jpg$ - [F]",
            "/up/a.jpg referer:https://b.example/",
            "/up/a.jpg, /up/a.jpg referer:https://a.example/x",
        ),
        ("RewriteCond %{REQUEST_METHOD} =put [NC];RewriteRule ^ - [F]", "PUT /", "/"),
        ("RewriteCond %{HTTPS} off;RewriteRule ^ - [F]", "/", "/ x-forwarded-proto:https"),
        (r"RewriteCond %{THE_REQUEST} \.php;RewriteRule ^ - [F]", "/index.php", "/, /page"),
        ("RewriteCond %{ENV:REDIRECT_STATUS} ^$;RewriteRule ^index - [F]", "/index.php", "/page"),
        ("RewriteCond %{DOCUMENT_ROOT}/$1.log -f;RewriteRule ^(.*).css - [F]", "/a.css", "/b.css"),
        ("RewriteCond %{REQUEST_URI} ^/(.*)/;RewriteCond %1 =logs;RewriteRule ^ - [F]", "/logs/a.txt", "/up/a.jpg"),
        ("RewriteCond expr \"%{QUERY_STRING} == 'a'\";RewriteRule ^ - [F]", "/?a", "/?b"),
        (r"RewriteCond %{REMOTE_ADDR} !^192\.0\.2\.;RewriteRule ^logs/ - [F]", "/logs/a.txt x-real-ip:192.0.2.1", "/"),
        (r"RewriteCond %{REMOTE_ADDR} ^192\.0\.2\.;RewriteRule ^ - [F]", "", "/"),
    ]);
}

#[test]
fn denial_in_a_branch_applies_while_its_condition_holds() {
    for (expression, refused, admitted) in [
        ("%{QUERY_STRING} =~ /a/", "/?a", "/?b"),
        ("%{REQUEST_URI} =~ m#^/LOGS/#i && ! (%{QUERY_STRING} == 'a b')", "/logs/a.txt, /link/a.txt", "/a.log"),
        ("%{REQUEST_URI} -strmatch '*.log' or req('x') != ''", "/a.log, / x:1", "/"),
        ("not %{REQUEST_METHOD} in {'GET', 'HEAD'}", "POST /", "/"),
        ("-f %{REQUEST_FILENAME} && %{REQUEST_FILENAME} !~ /php$/", "/a.log", "/page"),
        ("-n %{HTTP:x} || false", "/ x:1", "/"),
        ("! -R '192.0.2.0/24'", "/", ""),
        ("%{REMOTE_ADDR} -ipmatch '192.0.2.0/24'", "", "/"),
    ] {
        check(&[(&format!("<If \"{expression}\">;Require all denied;</If>"), refused, admitted)]);
    }

    check(&[
        (
            "<If \"%{QUERY_STRING} == 'a'\">;</If>;<ElseIf \"-n %{QUERY_STRING}\">;Redirect 404;</ElseIf>;<Else>;Deny from all;</Else>",
            "/, /?b",
            "/?a",
        ),
        ("<Files *.log>;<If \"-z %{QUERY_STRING}\">;Require valid-user;</If>;</Files>", "/a.log", "/a.log?a, /a.css"),
        ("<If true>;<Limit PUT>;Require all denied;</Limit>;</If>", "PUT /", "/"),
        ("<If true>;Order allow,deny;Allow from all;Header set a b;</If>", "", "/"),
        ("Require all denied;<If true>;Require all granted;</If>", "/", ""),
    ]);
}

#[test]
fn unknown_condition_closes_what_its_denial_could_match() {
    check(&[
        ("RewriteCond %{ENV:a} 1;RewriteRule ^logs/ - [F]", "/logs/a.txt", "/a.log"),
        ("RewriteCond /etc/passwd !-f;RewriteRule ^logs/ - [F]", "/logs/a.txt", "/a.log"),
        ("RewriteCond %{TIME} <1;RewriteCond %{QUERY_STRING} a;RewriteRule ^ - [F]", "/?a", "/"),
        ("<If \"%{TIME_HOUR} -gt 9 && %{REQUEST_URI} =~ /log/\">;Require all denied;</If>", "/a.log", "/a.css"),
        ("<Files *.log>;<If \"md5(a) ((\">;Require all denied;</If>;</Files>", "/a.log", "/a.css"),
        ("<IfDefine A>;<Files *.log>;Deny from all;</Files>;</IfDefine>", "/a.log", "/a.css"),
        ("<FilesMatch (>;Require all denied;</FilesMatch>", "/a.css", ""),
        ("RewriteRule ( - [F]", "/a.css", ""),
        (&format!("<If \"{}\">;Require all denied;</If>", "(!".repeat(100_000)), "/", ""),
    ]);
}

#[test]
fn grant_that_apache_skips_opens_nothing() {
    for section in ["IfModule !mod_authz_core.c", "IfModule !rewrite_module", "IfModule mod_other.c", "IfVersion < 2.4"]
    {
        check(&[
            (&format!("Require all denied;<{section}>;Require all granted;</>"), "/a.css", ""),
            (&format!("Deny from all;<Files *.css>;<{section}>;Allow from all;</>;</Files>"), "/a.css", ""),
        ]);
    }

    let both =
        |old, new| format!("<IfModule !mod_authz_core.c>;{old};</IfModule>;<IfVersion >= 2.4>;{new};</IfVersion>");
    let denial = both("Order deny,allow;Deny from all", "Require all denied");
    let grant = both("Order allow,deny;Allow from all", "Require all granted");
    check(&[(&format!("{denial};<Files *.css>;{grant};</Files>"), "/a.log", "/a.css"), (&grant, "", "/a.log")]);
}

#[test]
fn variable_that_marks_a_path_is_a_denial() {
    check(&[
        ("SetEnvIf Request_URI ^/logs/ Hide;Deny from env=hide", "/logs/a.txt, /link/a.txt", "/a.css"),
        (
            "<RequireAll>;Require all granted;Require not env a;</RequireAll>;SetEnvIfNoCase Request_URI LOG$ a=1",
            "/a.log",
            "/",
        ),
        ("SetEnvIf Request_URI log$ a;<RequireNone>;Require env a;</RequireNone>", "/a.log", "/a.css"),
        ("SetEnvIf Request_URI log$ a;SetEnvIf User-Agent . b;Deny from env=b", "", "/a.log user-agent:x"),
    ]);
}

#[test]
fn condition_sees_the_prefix_that_the_balancer_has_stripped() {
    let private = "/logs/a.txt x-forwarded-prefix:/static";
    let public = "/a.css x-forwarded-prefix:/static";
    check(&[
        ("RewriteCond %{REQUEST_URI} ^/static/logs/;RewriteRule ^ - [F]", private, public),
        ("<If \"%{REQUEST_URI} =~ m#^/static/logs/#\">;Require all denied;</If>", private, public),
    ]);
}

#[test]
fn maintenance_that_scrimp_cannot_check_closes_nothing() {
    check(&[
        ("RewriteCond /run/flag -f;RewriteRule ^ - [R=503,L];RewriteRule log$ - [F]", "/a.log", "/, /a.css"),
        ("RewriteCond /run/flag -f;RewriteRule ^ - [F]", "/, /a.css", ""),
    ]);
}
