//! Records the requests that the fakes of providers receive, so that `tests/parts/specifications.rs` can validate them.

use std::env;
use std::fs::File;
use std::io::Write as _;

use serde_json::json;

/// The environment variable with the file to which the fakes append their requests, one JSON object per line.
pub const REQUESTS_VARIABLE: &str = "SCRIMP_TEST_REQUESTS";

/// Records a request, if [`REQUESTS_VARIABLE`] is set. `target` is the path and the query.
pub fn record(provider: &str, method: &str, target: &str, content_type: &str, body: &[u8]) {
    let Some(path) = env::var_os(REQUESTS_VARIABLE) else { return };

    let body = String::from_utf8_lossy(body);
    let request =
        json!({ "provider": provider, "method": method, "target": target, "content_type": content_type, "body": body });

    // Append the line in one write, so that the lines of parallel tests do not mix.
    let mut file = File::options().create(true).append(true).open(path).unwrap();
    file.write_all(format!("{request}\n").as_bytes()).unwrap();
}
