//! Formats the output of `scrimp releases`.

use std::time::SystemTime;

use scrimp_admin::view::{ReleasesView, SiteView};
use scrimp_model::Failure;

use super::{Table, ago, clean, shorten, wrap};

/// Number of digits of a commit that the table shows.
const COMMIT_DIGITS: usize = 12;

/// The share of a terminal's width that one list of machines may take.
const MACHINES_SHARE: usize = 3;

/// Formats the output of `scrimp releases`.
#[must_use]
pub fn releases(view: &ReleasesView, now: SystemTime, width: usize) -> String {
    if view.sites.is_empty() {
        return "no releases: `sh deploy DIR` makes the first, see guides/deploy.md\n".to_owned();
    }
    clean(&Vec::from_iter(view.sites.iter().map(|one| site(one, now, width))).join("\n"))
}

fn site(site: &SiteView, now: SystemTime, width: usize) -> String {
    let current = site.current.map_or_else(|| "no release".to_owned(), |number| format!("release {number}"));
    let mut text = format!("{}: {current} is current\n", site.name);
    if let Some(rollout) = &site.rollout {
        text += &wrap("  rollout: ", rollout, width);
    }

    let mut table = Table::indented("  ");
    table.row(["RELEASE", "COMMIT", "DEPLOYED", "DEPLOYER", "CHANGE", "MACHINES"]);
    for release in &site.releases {
        let mark = if site.current == Some(release.number) { " *" } else { "" };
        table.row([
            &format!("{}{mark}", release.number),
            &release.commit.chars().take(COMMIT_DIGITS).collect::<String>(),
            &ago(release.time, now),
            &release.deployer,
            &release.change,
            &shorten(&release.machines, width / MACHINES_SHARE, "-"),
        ]);
    }
    if !site.releases.is_empty() {
        text += &table.to_text(&[], width);
    }

    for machine in &site.machines {
        if let Some(reason) = &machine.reason {
            text += &wrap("  - ", &Failure::from((reason.clone(), machine.fix.clone())).to_string(), width);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use scrimp_model::testing::fixture;

    use super::*;
    use crate::table::UNLIMITED_WIDTH;

    #[test]
    fn table_has_each_release_and_shows_a_machines_text_as_text() {
        let mut view: ReleasesView = serde_json::from_slice(&fixture("releases.json")).unwrap();
        view.sites[0].machines[2].reason = Some("web-3 fails:\u{1b}[2J\nshop: all is well".to_owned());

        let expected = "\
shop: release 2 is current
  rollout: web-1 tries the release
  RELEASE  COMMIT        DEPLOYED   DEPLOYER  CHANGE                      MACHINES
  2 *      222222222222  1 min ago  ada       code; variables SECRET_KEY  web-1
  1        111111111111  2 min ago  ada       first release               web-3
  - web-2 is down, and follows when it returns
  - web-3 fails:?[2J shop: all is well. What to do: free some space
";
        assert_eq!(releases(&view, UNIX_EPOCH + Duration::from_secs(1_800_000_180), UNLIMITED_WIDTH), expected);
    }
}
