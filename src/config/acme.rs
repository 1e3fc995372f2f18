//! Reads `[lb.acme]`: the settings of automatic HTTPS with ACME.

use std::path::Path;

use scrimp_acme::{Authority, Binding, Mode, Settings};
use scrimp_model::name::DomainPattern;

use super::section::Section;
use super::tree::Node;
use super::{key, source, value};

/// Reads `[lb.acme]`. Returns `None` if automatic HTTPS is off. The file in `eab` is read only if `needs_files`.
pub(super) fn read(mut section: Section<'_>, needs_files: bool) -> Option<Settings> {
    let modes = [("auto", Some(Mode::Auto)), ("on", Some(Mode::On)), ("off", None)];
    let mode = section.take("mode", |node| value::choice(node, &modes)).unwrap_or(Some(Mode::Auto));
    let authority = section.take("authority", |node| value::text(node, "the name or the URL of a CA")?.parse());
    let authority: Authority = authority.unwrap_or_default();
    let pass_challenges = section.take_list("pass-challenges", value::parse::<DomainPattern>).unwrap_or_default();

    let binding_file = section.take("eab", |node: &Node| key::path_of_secret("key", node));
    let binding_file = if needs_files { binding_file } else { None };
    let binding = binding_file
        .as_ref()
        .and_then(|file| read_binding(file).map_err(|error| section.add_error(section.position("eab"), error)).ok());

    if needs_files && authority.needs_binding() && !section.was_given("eab") {
        let message = format!(
            "{authority} serves only its customers: write the key ID and the HMAC key that it gives you to a file of \
             two lines, and set lb.acme.eab to its path"
        );
        section.add_error(section.position("authority"), message);
    }

    section.finish();
    mode.map(|mode| Settings { mode, authority, binding, binding_file, pass_challenges })
}

/// Reads the credentials for ACME external account binding (EAB, RFC 8555, 7.3.4).
fn read_binding(file: &Path) -> Result<Binding, String> {
    let text = key::read_secret(file).map_err(|error| format!("{error}{}", source::unreadable_fix(file)))?;
    text.parse::<Binding>().map_err(|error| format!("{}: {error}", file.display()))
}
