//! Translates the old server's redirects from one host to another into scrimp's setting `canonical`.

use scrimp_model::name::{DomainPattern, HTTP_PORT, HTTPS_PORT, Hostname};

use super::{Plan, Service};
use crate::notes::SourceLine;
use crate::site::Site;

/// The message for a redirect to another host that the key `canonical` cannot express.
const OTHER_HOST: &str = "`canonical` redirects all other domains of an application to one of them, which does \
                                     not fit here: add the redirected hosts to `domains`, and let the application redirect";

/// Hosts whose requests the old server redirected to the same path at another host.
#[derive(Debug, Clone)]
pub(super) struct Alias {
    position: SourceLine,
    setting: String,
    from: Vec<DomainPattern>,
    to: Hostname,
    has_tls: bool,
}

impl Plan {
    /// Records that the old server redirects the hosts of `site` to the host `to`.
    pub(super) fn add_alias(&mut self, position: &SourceLine, setting: &str, site: &Site, to: &str) {
        let has_usual_port = [HTTP_PORT, HTTPS_PORT].contains(&site.port);
        let to = match to.parse::<Hostname>() {
            Ok(to) if has_usual_port && !site.domains.is_empty() => to,
            _ => return self.notes.list(position, setting, OTHER_HOST),
        };

        let own = DomainPattern::Exact(to.clone());
        let from = site.domains.iter().filter(|domain| **domain != own).cloned().collect();
        self.aliases.push(Alias {
            position: position.clone(),
            setting: setting.to_owned(),
            from,
            to,
            has_tls: site.is_tls,
        });
    }

    /// Translates the old server's host redirects: adds the redirected hosts to the applications of the target host,
    /// and gives these the setting `canonical`. Leaves a note for the user instead if such an application has further
    /// domains, which `canonical` would redirect too.
    pub(super) fn apply_aliases(&mut self) {
        let aliases = std::mem::take(&mut self.aliases);
        for Alias { position, setting, from, to, .. } in &aliases {
            let target = DomainPattern::Exact(to.clone());
            let is_target = |service: &Service| {
                [HTTP_PORT, HTTPS_PORT].contains(&service.app.listen) && service.app.domains.contains(&target)
            };
            let fits = |service: &Service| {
                let is_redirecting = service.app.settings.canonical.as_ref() == Some(to);
                let serves_alias = from.iter().any(|host| service.app.domains.contains(host));
                is_redirecting || (!serves_alias && (!is_target(service) || service.app.domains.len() == 1))
            };

            if !self.services.iter().any(is_target) || !self.services.iter().all(fits) {
                self.notes.list(position, setting, OTHER_HOST);
                continue;
            }

            let has_tls = |host| aliases.iter().any(|alias| alias.has_tls && alias.from.contains(host));
            for service in self.services.iter_mut().filter(|service| is_target(service)) {
                if service.is_secure && !from.iter().all(has_tls) {
                    let message = "scrimp redirects to HTTPS first, so these hosts need a certificate too";
                    self.notes.list(position, setting, message);
                }

                service.app.domains.extend(from.iter().cloned());
                service.app.settings_mut().canonical = Some(to.clone());
                service.app.normalize();
            }
        }
    }
}
