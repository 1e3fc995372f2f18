//! `scrimp keygen`: creates a cluster key.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Context as _;
use scrimp_config::args;
use scrimp_sys::users;

use super::{ExitReason, print};

pub(super) fn run(args: &args::Keygen) -> Result<(), ExitReason> {
    let key = scrimp_config::keygen();
    let Some(file) = &args.file else { return print(&key) };

    write(file, &key, 0o600)?;
    users::share_with_group(file, 0o640);

    print(&format!("wrote a new key to {}: only balancers need it; `scrimp invite` adds machines", file.display()))
}

/// Writes a line to a new file with this mode. An existing file is never overwritten, because the cluster may use it.
pub(super) fn write(file: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let shown = file.display();
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create the directory {}", directory.display()))?;
    }

    let opened = OpenOptions::new().write(true).create_new(true).mode(mode).open(file);
    let mut opened = opened.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => anyhow::anyhow!(
            "{shown} exists, and was left as it is: `scrimp invite` adds machines. To change the key of a cluster, see \
             `scrimp keygen --help`"
        ),
        _ => anyhow::anyhow!("cannot write {shown}: {error}"),
    })?;

    let written = writeln!(opened, "{text}").and_then(|()| {
        // Set the mode explicitly, because the umask may have removed permissions from it.
        opened.set_permissions(Permissions::from_mode(mode))?;
        opened.sync_all()
    });

    // Remove an incomplete file, so that the next attempt does not fail.
    if written.is_err() {
        let _ = fs::remove_file(file);
    }

    written.with_context(|| format!("cannot write {shown}"))
}
