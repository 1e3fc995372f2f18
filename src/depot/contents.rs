//! Finds out what a verified parcel means for a rollout. Each call blocks, and nothing is unpacked.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::{Component, Path};

use flate2::read::MultiGzDecoder;
use scrimp_config::dotenv::{self, RefusedLine};
use scrimp_config::{SiteFile, SiteNeeds};
use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::digest::Digest;
use scrimp_release::selector::Selector;
use scrimp_release::signed::{Chain, Code, Verified};
use scrimp_sys::text;
use serde::{Deserialize, Serialize};

use crate::archive::Allowance;
use crate::parcels::{Parcel, Parcels};

/// Maximum size of a site file, as for `scrimp deploy`.
const SITE_FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Maximum number of bytes that are read from an archive after decompression.
const UNPACKED_BYTES_MAX: u64 = 64 << 30;

/// What the depot keeps in memory of a parcel.
#[derive(Debug)]
pub(crate) enum Contents {
    Code {
        needs: SiteNeeds,
        machines: Selector,
    },
    Variables(Fingerprints),
    /// A deletion, or a parcel that this balancer cannot read.
    Opaque,
}

/// The hash of each variable's value. It never leaves the process.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fingerprints(BTreeMap<String, Digest>);

/// The part of an archive that matters to a balancer.
#[derive(Serialize, Deserialize)]
struct Summary {
    site: SiteName,
    machines: Selector,
    path: String,
    site_file: String,
}

impl Contents {
    /// Reads a parcel in the directory. Without `verified` and a stored summary, it is verified again.
    pub(crate) fn read(
        parcels: &Parcels,
        digest: Digest,
        verified: Option<Parcel>,
        chain: Option<&Chain>,
    ) -> Result<Self, Failure> {
        let verified = match verified {
            Some(verified) => verified,
            None if let Some(summary) = parcels.summary(digest) => return Self::of_summary(summary),
            None => {
                let chain = chain.ok_or("this balancer knows no deployers")?;
                parcels.verify(digest, chain).map_err(|error| error.to_string())?
            }
        };

        match verified {
            Parcel::Code(code) => {
                let summary = summarize(parcels, &code)?;
                parcels.set_summary(digest, &summary);
                Self::of_summary(summary)
            }
            Parcel::Variables(variables) => {
                Fingerprints::of(variables.site(), variables.content().file()).map(Self::Variables)
            }
            Parcel::Deletion(_) => Ok(Self::Opaque),
        }
    }

    fn of_summary(Summary { site, machines, path, site_file }: Summary) -> Result<Self, Failure> {
        let needs = SiteNeeds::read(SiteFile { name: site, path: path.into(), text: site_file });
        let needs = needs.map_err(|errors| Failure::new(errors.to_string(), "correct the site file, and commit it"))?;
        Ok(Self::Code { needs, machines })
    }
}

impl Fingerprints {
    /// Reads the file `SITE.env`. No error shows a part of it.
    pub(crate) fn of(site: &SiteName, file: &[u8]) -> Result<Self, Failure> {
        let text = text::decode(file).map_err(|error| format!("cannot read {site}.env: {error}"))?;
        let dotenv = dotenv::parse(&text)
            .map_err(|RefusedLine { number, refusal }| format!("{site}.env, line {number}: {refusal}"))?;
        Ok(Self(dotenv.variables.into_iter().map(|(name, value)| (name, Digest::of(value.as_bytes()))).collect()))
    }

    /// Returns the names that only one side has, or that have different values.
    pub(crate) fn differences(&self, other: &Self) -> Vec<String> {
        let names: BTreeSet<&String> = self.0.keys().chain(other.0.keys()).collect();
        names.into_iter().filter(|name| self.0.get(*name) != other.0.get(*name)).cloned().collect()
    }
}

fn summarize(parcels: &Parcels, code: &Verified<Code>) -> Result<Summary, Failure> {
    let Code { site_file: path, machines, archive_offset, .. } = code.content();
    let found = parcels.open(code.digest()).and_then(|mut stored| {
        stored.file.seek(SeekFrom::Start(*archive_offset))?;
        find(stored.file, Path::new(path))
    });

    let fix = "commit it as a file, not as a link, or set `site-file` in deploy.conf";
    let site_file = found
        .map_err(|error| Failure::new(format!("cannot read {path} in the release: {error}"), "deploy again"))?
        .ok_or_else(|| Failure::new(format!("the release has no regular file {path}"), fix))?;
    Ok(Summary { site: code.site().clone(), machines: machines.clone(), path: path.clone(), site_file })
}

/// Returns the text of the regular file `path` in a tar.gz. As when it is unpacked, the last entry with a name counts.
fn find(archive: impl Read, path: &Path) -> io::Result<Option<String>> {
    let allowance = Allowance::default();
    let mut archive = tar::Archive::new(allowance.meter(MultiGzDecoder::new(archive).take(UNPACKED_BYTES_MAX)));

    let mut found = None;
    for entry in archive.entries()? {
        let entry = entry?;
        allowance.admit(&entry);
        if names(&entry.path()?).eq(names(path)) {
            let is_file = entry.header().entry_type().is_file();
            found = is_file.then(|| text::read(entry, SITE_FILE_BYTES_MAX)).transpose()?;
        }
    }
    Ok(found)
}

fn names(path: &Path) -> impl Iterator<Item = Component<'_>> {
    path.components().filter(|part| !matches!(part, Component::CurDir | Component::RootDir))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use tar::{Builder, EntryType, Header};

    use super::*;

    /// Looks for the site file behind a large file, and another large entry of this kind.
    fn find_behind(kind: EntryType) -> io::Result<Option<String>> {
        let large = vec![b'x'; 2 << 20];
        let entries =
            [(EntryType::Regular, "a", &large[..]), (kind, "b", &large[..]), (EntryType::Regular, "site", &b"#"[..])];

        let mut builder = Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (kind, name, content) in entries {
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, content)?;
        }
        find(&builder.into_inner()?.finish()?[..], Path::new("site"))
    }

    #[test]
    fn files_may_be_large_but_headers_not() {
        assert_eq!(find_behind(EntryType::Regular).unwrap().as_deref(), Some("#"));
        for kind in [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader] {
            assert_eq!(find_behind(kind).unwrap_err().to_string(), "a name in the archive is too long");
        }
    }
}
