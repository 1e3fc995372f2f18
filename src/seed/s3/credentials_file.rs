//! Reads the file in a seed's `credentials=`.
//!
//! Its path is exempt from the rules of `scrimp_sys::paths`. They would protect nothing: a user who can put a link
//! there can also put a file with a `credential_process` there, which the node runs.

// `ProfileFiles` and `ProfileFileKind` are deprecated because they have moved to another crate. That crate would be a
// new direct dependency for only these two names.
#![allow(deprecated)]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use aws_config::profile::profile_file::{ProfileFileKind, ProfileFiles};
use aws_config::profile::{self, ProfileFileCredentialsProvider};
use aws_config::provider_config::ProviderConfig;
use aws_types::os_shim_internal::{Env, Fs};
use scrimp_model::Failure;
use scrimp_sys::{http_client, text};

/// Maximum size of the file, which may have many profiles.
const BYTES_MAX: u64 = 1 << 20;

/// Returns the credentials of the profile `name` in `file`. No error shows the content.
pub(super) async fn provider(
    file: &Path,
    name: &str,
    settings: &ProviderConfig,
) -> Result<ProfileFileCredentialsProvider, Failure> {
    let content = read(file).await.map_err(|error| unreadable(file, &error))?;
    let files = ProfileFiles::builder().with_contents(ProfileFileKind::Credentials, content).build();

    // Parse the file here, because the error of a request would not show the line.
    if let Err(error) = profile::load(&Fs::real(), &Env::real(), &files, None).await {
        let cause = http_client::root_cause(&error).replace(":\n ", ":");
        return Err(Failure::new(
            problem(file, cause.split_once(" on ").map_or(cause.as_str(), |(_, line)| line)),
            format!("write [{name}], and below it one NAME = VALUE in each line, without indentation"),
        ));
    }

    Ok(ProfileFileCredentialsProvider::builder().configure(settings).profile_files(files).profile_name(name).build())
}

async fn read(file: &Path) -> io::Result<String> {
    // Opening a named pipe would wait for a writer.
    if !tokio::fs::metadata(file).await?.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
    }

    let file = file.to_owned();
    tokio::task::spawn_blocking(move || text::read(File::open(file)?, BYTES_MAX)).await?
}

fn unreadable(file: &Path, error: &io::Error) -> Failure {
    let problem = problem(file, &error.to_string());
    match error.kind() {
        // This error says itself what to do.
        ErrorKind::InvalidData => problem.into(),
        ErrorKind::InvalidInput | ErrorKind::FileTooLarge => {
            Failure::new(problem, "give the path of a file in the form of ~/.aws/credentials")
        }
        _ => Failure::new(problem, format!("check that {} exists, and is readable for scrimp", file.display())),
    }
}

/// Describes why `file` gives no credentials, as the end of a sentence about the store.
pub(super) fn problem(file: &Path, cause: &str) -> String {
    format!("was not contacted: no credentials in {} (credentials= in the seed's address): {cause}", file.display())
}
