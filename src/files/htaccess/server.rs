//! Decides which sections `<IfModule>` and `<IfVersion>` a usual Apache 2.4 reads. This module does no I/O.

use super::truth::Truth;

/// The modules whose directives scrimp reads, and those that nearly every server has.
const MODULES: &str = "access_compat alias auth_basic authn_core authn_file authz_core authz_host authz_user core dir \
                       env headers mime rewrite setenvif version";

/// The major and minor version.
const VERSION: [u32; 2] = [2, 4];

/// Returns the result of `<IfModule ARGUMENT>`, for an argument such as `!mod_rewrite.c` or `rewrite_module`.
pub(super) fn has_module(argument: &str) -> Truth {
    let module = argument.trim_start_matches('!').trim_start();
    let name =
        module.strip_suffix(".c").map(|file| file.trim_prefix("mod_")).or_else(|| module.strip_suffix("_module"));

    let is_known = MODULES.split(' ').any(|known| Some(known) == name);
    if is_known { (!argument.starts_with('!')).into() } else { Truth::Maybe }
}

/// Returns the result of `<IfVersion ARGUMENT>`, for an argument such as `>= 2.3`.
pub(super) fn has_version(argument: &str) -> Truth {
    let version = argument.trim_start_matches(['!', '<', '=', '>']);
    let operator = &argument[..argument.len() - version.len()];
    let Ok(numbers) = version.trim().split('.').map(str::parse).collect::<Result<Vec<u32>, _>>() else {
        return Truth::Maybe;
    };

    // The server's patch level is above 0, and otherwise unknown.
    let is_newer = match numbers[..] {
        [major] => VERSION >= [major, 0],
        [major, minor] | [major, minor, 0] => VERSION >= [major, minor],
        [major, minor, _] if VERSION != [major, minor] => VERSION > [major, minor],
        _ => return Truth::Maybe,
    };
    let truth = match operator.trim_prefix('!') {
        ">" | ">=" => is_newer.into(),
        "<" | "<=" => (!is_newer).into(),
        _ => Truth::No,
    };
    truth.negated_if(operator.starts_with('!'))
}
