//! A parser and checker for nginx configurations that is independent of the templates.

/// One directive with its words and the content of its braces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Directive {
    pub(crate) words: Vec<String>,
    pub(crate) block: Option<Vec<Self>>,
}

impl Directive {
    pub(crate) fn name(&self) -> &str {
        &self.words[0]
    }

    pub(crate) fn children<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.block.iter().flatten().filter(move |child| child.name() == name)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    End,
    Open,
    Close,
}

/// Parses a file.
pub(crate) fn parse(text: &str) -> Result<Vec<Directive>, String> {
    let mut tokens = tokens(text)?.into_iter();
    let directives = block(&mut tokens, false)?;
    match tokens.next() {
        None => Ok(directives),
        Some(token) => Err(format!("left over: {token:?}")),
    }
}

fn block(tokens: &mut impl Iterator<Item = Token>, nested: bool) -> Result<Vec<Directive>, String> {
    let (mut directives, mut words) = (Vec::new(), Vec::new());
    loop {
        match tokens.next() {
            Some(Token::Word(word)) => words.push(word),
            Some(Token::End) if !words.is_empty() => {
                directives.push(Directive { words: std::mem::take(&mut words), block: None });
            }
            Some(Token::Open) if !words.is_empty() => {
                let block = Some(block(tokens, true)?);
                directives.push(Directive { words: std::mem::take(&mut words), block });
            }
            Some(Token::Close) if nested && words.is_empty() => return Ok(directives),
            None if !nested && words.is_empty() => return Ok(directives),
            token => return Err(format!("{token:?} after {words:?}")),
        }
    }
}

fn tokens(text: &str) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            c if c.is_ascii_whitespace() => {}
            '#' => while chars.next_if(|c| *c != '\n').is_some() {},
            ';' => tokens.push(Token::End),
            '{' => tokens.push(Token::Open),
            '}' => tokens.push(Token::Close),
            quote @ ('"' | '\'') => {
                let mut word = String::new();
                loop {
                    match chars.next().ok_or("a quote that does not end")? {
                        '\\' => word.extend(['\\', chars.next().ok_or("an escape at the end")?]),
                        c if c == quote => break,
                        c => word.push(c),
                    }
                }
                tokens.push(Token::Word(word));
            }
            c => {
                let mut word = String::from(c);
                while let Some(c) = chars.next_if(|c| !c.is_ascii_whitespace() && !matches!(c, ';' | '{' | '}')) {
                    if matches!(c, '"' | '\'' | '\\' | '#') {
                        return Err(format!("{c:?} inside of the word {word:?}"));
                    }
                    word.push(c);
                }
                tokens.push(Token::Word(word));
            }
        }
    }
    Ok(tokens)
}

const HTTP: &[&str] = &["server_names_hash_bucket_size", "map", "geo", "upstream", "server"];
const STREAM: &[&str] = &["map_hash_bucket_size", "map", "geo", "upstream", "server"];
const UPSTREAM: &[&str] = &["zone", "least_conn", "random", "hash", "server", "keepalive", "keepalive_timeout"];
const MAP: &[&str] = &[
    "default",
    "",
    "$scrimp_protocol",
    "~*^(?!h2|h3|http|tls)(?<scrimp_protocol>[-+./\\w]+)\\n(?:.*,)?[ \\t]*upgrade[ \\t]*(?:,|$)",
    "_ ",
    "~*^[^ ]+ (?:https|wss)(?:$|[ ,])",
    "~*^(?:NTLM|Nego|Kerberos)",
    "~^[-.\\w]{1,64}$",
    "~^(?:GET|HEAD) ",
    "~^[^ ]",
    "~*^[^ ]* (?:GET|HEAD|DELETE) (?:0*[1-9]|chunked)",
    "~^/+(?<scrimp_merged>/.*)$",
    "~*^(?<scrimp_routed>[^ ]+) (?<scrimp_sent>\\1\\.?(:[0-9]+)?)$",
];
const SERVER: &[&str] = &[
    "listen",
    "server_name",
    "server_tokens",
    "client_max_body_size",
    "client_body_buffer_size",
    "client_header_timeout",
    "client_body_timeout",
    "send_timeout",
    "keepalive_timeout",
    "large_client_header_buffers",
    "gzip",
    "add_header",
    "ssl_certificate",
    "ssl_certificate_key",
    "ssl_protocols",
    "ssl_ciphers",
    "ssl_prefer_server_ciphers",
    "ssl_session_cache",
    "ssl_session_timeout",
    "ssl_session_tickets",
    "proxy_http_version",
    "proxy_connect_timeout",
    "proxy_read_timeout",
    "proxy_next_upstream",
    "proxy_next_upstream_tries",
    "proxy_next_upstream_timeout",
    "proxy_redirect",
    "proxy_request_buffering",
    "proxy_buffering",
    "proxy_buffer_size",
    "proxy_buffers",
    "proxy_ignore_headers",
    "proxy_pass_header",
    "proxy_hide_header",
    "proxy_set_header",
    "grpc_connect_timeout",
    "grpc_read_timeout",
    "grpc_buffer_size",
    "grpc_next_upstream",
    "grpc_next_upstream_tries",
    "grpc_next_upstream_timeout",
    "grpc_set_header",
    "grpc_hide_header",
    "error_page",
    "location",
    "if",
];
const LOCATION: &[&str] = &[
    "if",
    "default_type",
    "add_header",
    "return",
    "set",
    "proxy_ssl_protocols",
    "proxy_ssl_server_name",
    "proxy_ssl_name",
    "proxy_ssl_verify",
    "proxy_ssl_verify_depth",
    "proxy_ssl_trusted_certificate",
    "grpc_ssl_protocols",
    "grpc_ssl_server_name",
    "grpc_ssl_name",
    "grpc_ssl_verify",
    "grpc_ssl_verify_depth",
    "grpc_ssl_trusted_certificate",
    "grpc_pass",
    "proxy_pass",
    "gzip",
    "gzip_vary",
    "gzip_min_length",
    "gzip_comp_level",
    "gzip_types",
    "limit_rate",
    "client_max_body_size",
    "proxy_request_buffering",
    "proxy_buffering",
    "proxy_max_temp_file_size",
];
/// The directives in the two locations of the ready path.
const READY_LOCATION: &[&str] = &[
    "access_log",
    "error_log",
    "if",
    "client_max_body_size",
    "proxy_pass_request_headers",
    "proxy_cache",
    "proxy_connect_timeout",
    "proxy_read_timeout",
    "proxy_pass",
    "error_page",
    "default_type",
    "add_header",
    "return",
];
const STREAM_SERVER: &[&str] = &[
    "listen",
    "ssl_preread",
    "preread_timeout",
    "proxy_pass",
    "proxy_ssl",
    "proxy_ssl_protocols",
    "proxy_ssl_server_name",
    "proxy_ssl_name",
    "proxy_ssl_verify",
    "proxy_ssl_verify_depth",
    "proxy_ssl_trusted_certificate",
    "proxy_connect_timeout",
    "proxy_timeout",
    "proxy_socket_keepalive",
    "proxy_protocol",
    "proxy_upload_rate",
    "proxy_download_rate",
    "return",
];

/// Checks that all directives are known ones in their right places.
pub(crate) fn check(directives: &[Directive], stream: bool) -> Result<(), String> {
    let top = if stream { STREAM } else { HTTP };
    only(directives, top, "the top")?;
    for directive in directives {
        let inside = directive.block.as_deref().unwrap_or_default();
        match directive.name() {
            "map" if directive.words[2].ends_with("_certificate_name") => certificate_names(inside)?,
            "map" if directive.words[2].starts_with("$scrimp_path_") => paths(inside)?,
            "map" if stream => by_name(inside)?,
            "map" => only(inside, MAP, "map")?,
            "geo" => networks(inside)?,
            "upstream" => only(inside, UPSTREAM, "upstream")?,
            "server" if stream => only(inside, STREAM_SERVER, "server")?,
            "server" => {
                only(inside, SERVER, "server")?;
                for condition in directive.children("if") {
                    only(condition.block.as_deref().unwrap_or_default(), &["return"], "if")?;
                }
                for location in directive.children("location") {
                    let allowed = if is_for_ready_path(location) { READY_LOCATION } else { LOCATION };
                    only(location.block.as_deref().unwrap_or_default(), allowed, "location")?;
                    for condition in location.children("if") {
                        only(condition.block.as_deref().unwrap_or_default(), &["return"], "if")?;
                    }
                }
            }
            _ => {}
        }
    }
    check_references(directives)
}

fn is_for_ready_path(location: &Directive) -> bool {
    location.words[1..] == ["=", "/.well-known/scrimp-ready"] || location.words[1..] == ["@scrimp_stopped"]
}

/// Checks a map from addresses of backends to names of hosts or nodes.
fn certificate_names(entries: &[Directive]) -> Result<(), String> {
    for entry in entries {
        let is_valid = match entry.words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["volatile"] => true,
            [address, name] => {
                let is_name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
                address.starts_with("~^") && address.ends_with("\\E$") && is_name(name) && !name.is_empty()
            }
            _ => false,
        };
        if !is_valid || entry.block.is_some() {
            return Err(format!("{:?} in the map of certificate names", entry.words));
        }
    }
    Ok(())
}

/// Checks a list of clients: networks, each with `1` or an upstream.
fn networks(entries: &[Directive]) -> Result<(), String> {
    for entry in entries {
        let is_valid = match entry.words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["default", refusal] => refusal.starts_with("refused-"),
            [network, value] => {
                let is_network = network.split_once('/').is_some_and(|(ip, _)| ip.parse::<std::net::IpAddr>().is_ok());
                is_network && (value == "1" || value.starts_with("scrimp-"))
            }
            _ => false,
        };
        if !is_valid || entry.block.is_some() {
            return Err(format!("{:?} in a list of clients", entry.words));
        }
    }
    no_duplicates(&entries.iter().map(Directive::name).collect::<Vec<_>>(), "network")
}

/// Checks a map from regular expressions to paths.
fn paths(entries: &[Directive]) -> Result<(), String> {
    for entry in entries {
        let is_valid = match entry.words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["default", path] => path.is_empty(),
            [pattern, path] => {
                let is_path = |path: &str| path.bytes().all(|b| b.is_ascii_alphanumeric() || b"/-._~".contains(&b));
                pattern.starts_with('~') && is_path(path)
            }
            _ => false,
        };
        if !is_valid || entry.block.is_some() {
            return Err(format!("{:?} in a map of paths", entry.words));
        }
    }
    no_duplicates(&entries.iter().map(Directive::name).collect::<Vec<_>>(), "pattern")
}

/// Checks a map from server names to upstreams. An entry may have an empty upstream.
fn by_name(entries: &[Directive]) -> Result<(), String> {
    let is_pool = |pool: &str| pool.is_empty() || pool.starts_with("scrimp-") || pool.starts_with("$scrimp_clients_");
    for entry in entries {
        let is_valid = match entry.words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["hostnames"] => true,
            ["default", pool] => is_pool(pool),
            [name, pool] => {
                let name = name.strip_prefix("\\\\").map(|name| name.strip_prefix("*.").unwrap_or(name));
                let is_host = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
                name.is_some_and(is_host) && is_pool(pool)
            }
            _ => false,
        };
        if !is_valid || entry.block.is_some() {
            return Err(format!("{:?} in map", entry.words));
        }
    }
    no_duplicates(&entries.iter().map(Directive::name).collect::<Vec<_>>(), "name")
}

fn only(directives: &[Directive], allowed: &[&str], place: &str) -> Result<(), String> {
    let nests = ["map", "geo", "upstream", "location", "if"];
    for directive in directives {
        if !allowed.contains(&directive.name()) {
            return Err(format!("{:?} in {place}", directive.words));
        }
        let may_nest = nests.contains(&directive.name()) || (directive.name() == "server" && place == "the top");
        if directive.block.is_some() != may_nest {
            return Err(format!("braces or no braces: {:?} in {place}", directive.words));
        }
    }
    Ok(())
}

/// Checks rules of nginx beyond syntax: no empty upstreams, no duplicates, no unknown targets.
fn check_references(directives: &[Directive]) -> Result<(), String> {
    let upstreams: Vec<&Directive> = directives.iter().filter(|d| d.name() == "upstream").collect();
    let names: Vec<&str> = upstreams.iter().map(|upstream| upstream.words[1].as_str()).collect();
    no_duplicates(&names, "upstream")?;
    for upstream in &upstreams {
        if upstream.children("server").next().is_none() {
            return Err(format!("an upstream without servers: {:?}", upstream.words));
        }
    }
    // A `geo` variable for a list of clients stands for the upstream in that list.
    let lists = directives.iter().filter(|d| d.name() == "geo");
    let is_known = |entry: &Directive| entry.name() == "default" || names.contains(&entry.words[1].as_str());
    let lists: Vec<&str> =
        lists.filter(|list| list.block.iter().flatten().all(is_known)).map(|list| &*list.words[1]).collect();
    let names = [names, lists].concat();
    let (mut server_names, mut defaults) = (Vec::new(), Vec::new());
    for server in directives.iter().filter(|d| d.name() == "server") {
        let locations: Vec<String> = server.children("location").map(|l| l.words[1..].join(" ")).collect();
        no_duplicates(&locations, "location")?;
        let of_applications = server.children("location").filter(|location| !is_for_ready_path(location));
        let inside = of_applications.flat_map(|location| location.block.iter().flatten());
        for pass in inside.chain(server.children("proxy_pass")) {
            let Some(target) = pass.words.get(1).filter(|_| pass.name().ends_with("_pass")) else { continue };
            let target = target.split_once("://").map_or(target.as_str(), |(_, name)| name);
            let target = target.strip_suffix("$scrimp_target").unwrap_or(target);
            if let Some(port) = target.strip_prefix("$scrimp_").filter(|_| !names.contains(&target)) {
                let is_map = |d: &&Directive| d.words == ["map", "$ssl_preread_server_name", target];
                let map = directives.iter().find(is_map).ok_or_else(|| format!("no map for port {port}"))?;
                let pools = map.block.iter().flatten().filter_map(|entry| entry.words.get(1));
                if let Some(missing) =
                    pools.filter(|pool| !pool.is_empty()).find(|pool| !names.contains(&pool.as_str()))
                {
                    return Err(format!("no upstream is named {missing}"));
                }
            } else if !names.contains(&target) {
                return Err(format!("no upstream is named {target}"));
            }
        }
        for listen in server.children("listen") {
            let port = listen.words[1].as_str();
            if listen.words.iter().any(|word| word == "default_server") {
                defaults.push(port.to_owned());
            }
            for name in server.children("server_name").flat_map(|d| &d.words[1..]) {
                server_names.push(format!("{name} {port}"));
            }
        }
    }
    no_duplicates(&server_names, "server name")?;
    no_duplicates(&defaults, "default server")
}

fn no_duplicates<T: Ord + Clone + std::fmt::Debug>(list: &[T], what: &str) -> Result<(), String> {
    let mut sorted = list.to_vec();
    sorted.sort();
    match sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("{what} {:?} is a duplicate", pair[0])),
        None => Ok(()),
    }
}
