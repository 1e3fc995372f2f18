//! Random histories of two users. The application is careless: it echoes each header, and rarely says `private`.
//! Its owner is careless too, and has listed the login cookie `session` in `cache-ignore`.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use scrimp_model::testing::test_seed;
use support::frames::{self, END_HEADERS, END_STREAM, HEADERS};
use support::site::Site;
use support::{Message, Origin, short_or_full};

/// `USER` stands for the user's name.
const REQUEST_HEADERS: [(&str, &str); 30] = [
    ("cookie", "id=USER"),
    ("cookie", "_ga=USER"),
    ("cookie", "session=USER"),
    ("cookie", "session=USER; _ga_1=USER"),
    ("cookie", "session=USER; id=USER"),
    ("cookie", "scrimp-web=USER; scrimp_visitor=USER"),
    ("sec-purpose", "USER"),
    ("sec-speculation-tags", "USER"),
    ("sec_purpose", "USER"),
    ("cookie", "_ga=1; id=USER"),
    ("cookie", "_ga=1, id=USER"),
    ("cookie", "_ga=1 id=USER"),
    ("cookie", "_GA=USER"),
    ("cookie", "_gaUSER"),
    ("cookie", "scrimp-web=1;;=USER"),
    ("authorization", "Bearer USER"),
    ("x-api-key", "USER"),
    ("x-original-url", "/USER"),
    ("origin", "USER"),
    ("range", "USER"),
    ("x-forwarded-host", "USER"),
    ("x-forwarded-prefix", "USER"),
    ("x_forwarded_host", "USER"),
    ("forwarded", "host=USER"),
    ("remote-user", "USER"),
    ("accept-language", "USER"),
    ("accept-language", "en"),
    ("accept_language", "USER"),
    ("sec-ch-ua_model", "USER"),
    ("if-none-match", "USER"),
];
const PATHS: [&str; 8] = ["/", "/me", "/me/a.css", "/me;.css", "/me%2fa.css", "/USER/../a.css", "/?USER", "/login"];
/// Queries for the path `/me`, each with the part that remains of it in an anonymous request.
const QUERIES: [(&str, &str); 6] = [
    ("?fbclid=USER", ""),
    ("?utm_USER&fbclid=USER&fbclid", ""),
    ("?a&fbclid=USER&b", "?a&b"),
    ("?fbclid=1;id=USER", "?fbclid=1;id=USER"),
    ("?fbcli%64=USER&utm_id=USER", "?fbcli%64=USER"),
    ("?FBCLID=USER", "?FBCLID=USER"),
];
/// With each of these response headers, a page may also depend on the browser.
const PRIVATE: [&str; 5] =
    ["set-cookie: a=b", "Cache-Control: Private", "cdn-cache-control: no-store", "vary: *", "Vary: dnt, User-Agent"];

fn answer(request: &Message, random: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(random);
    let private = random.choice(PRIVATE).filter(|_| request.line.contains("/login") || random.u8(..10) == 0);
    let echoed: Vec<_> = request.fields.iter().filter(|(name, _)| private.is_some() || name != "user-agent").collect();
    let body = format!("{} {echoed:?}", request.line);
    let status = if request.line.starts_with("GET") && random.u8(..10) == 0 { 503 } else { 200 };
    let lifetime = random.choice(["a", "public, max-age=600", "max-age=0"]).unwrap();
    let head = format!(
        "content-type: text/css\r\nvary: accept-language\r\nvary: sec-ch-ua-model\r\ncache-control: {lifetime}"
    );
    let more = private.unwrap_or("a: b");
    format!("HTTP/1.1 {status} X\r\n{head}\r\n{more}\r\nx-echo: {body}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        .into_bytes()
}

/// Sends the requests of one user, and returns the number of hits.
fn browse(site: &Site, user: &str, other: &str, source: [u8; 4], seed: u64) -> usize {
    let (mut random, mut hits) = (fastrand::Rng::with_seed(seed), 0);
    let (mut old, mut new) = (site.connect(source), site.http2(source));
    for turn in 0..500 {
        let method = if random.u8(..20) == 0 { "DELETE" } else { "GET" };
        let (path, (query, kept_query)) = match random.u8(..3) {
            0 => ("/me", random.choice(QUERIES).unwrap()),
            _ => (random.choice(PATHS).unwrap(), ("", "")),
        };
        let [path, cached_path] = [query, kept_query].map(|query| format!("{path}{query}").replace("USER", user));

        let chosen =
            (0..random.usize(..3)).map(|_| random.choice(REQUEST_HEADERS).unwrap()).chain([("user-agent", "USER")]);
        let headers: Vec<_> = chosen.map(|(name, value)| (name, value.replace("USER", user))).collect();
        let (fields, body) = if random.bool() {
            let lines: String = headers.iter().flat_map(|(name, value)| [name, ": ", value, "\r\n"]).collect();
            let host = if random.u8(..10) == 0 { user } else { "a" };
            old.send(format!("{method} {path} HTTP/1.1\r\nhost: {host}.example\r\n{lines}\r\n"));
            let response = old.response();
            if response.field("connection") == Some("close") {
                old = site.connect(source);
            }
            (response.fields, response.body)
        } else {
            let fields: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            new.send(HEADERS, END_HEADERS | END_STREAM, 2 * turn + 1, frames::request(method, &path, &fields));
            let response = new.response(2 * turn + 1);
            (response.fields, response.body)
        };
        let text = format!("{fields:?} {}", String::from_utf8(body).unwrap());
        let is_bypass = text.contains("fwd=bypass") || text.contains("fwd=method");
        let line = format!("{method} {} ", if is_bypass { &path } else { &cached_path });
        assert!(!text.contains(other) && text.contains(&line), "{method} {path} {headers:?}\n{text}");
        hits += usize::from(text.contains("scrimp; hit"));
    }
    hits
}

#[test]
fn no_user_gets_or_plants_a_byte_of_another() {
    let (seed, count) = (test_seed(), AtomicUsize::new(0));
    let mix = move |number: usize| BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, number));
    let origin = Origin::http(move |request| Some(answer(request, mix(count.fetch_add(1, Relaxed)))));
    let ignored = "cache-ignore=_ga*,cache-ignore=session,cache-ignore=?fbclid,cache-ignore=?utm_*";
    let site = &Site::new("trusted-proxies = ['127.0.0.9']")
        .with_backend("web", format!("{},cache=1h,{ignored}", origin.port()));
    for round in 0..short_or_full(3, 100) {
        let hits: usize = thread::scope(|scope| {
            let clients =
                [("alice", "mallory", 1), ("mallory", "alice", 2), ("alice", "mallory", 9), ("mallory", "alice", 9)];
            let start =
                |((user, other, ip), at)| scope.spawn(move || browse(site, user, other, [127, 0, 0, ip], mix(at)));
            Vec::from_iter(clients.into_iter().zip(4 * round..).map(start))
                .into_iter()
                .map(|user| user.join().unwrap())
                .sum()
        });
        assert!(hits > 300, "only {hits} of 2,000 requests were hits");
    }
}
