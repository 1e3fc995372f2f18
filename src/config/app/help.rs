//! Writes the help of the keys of `--app`, from the table of keys.

use scrimp_model::site_keys::Key;

/// The width of the column of names. A longer name gets its own line.
const NAME_WIDTH: usize = 10;

/// Returns the name and the help of each key, in two columns. Each line ends with a line break.
pub(crate) fn keys_help() -> String {
    let mut entries: Vec<_> = Key::of_app_flag().filter_map(|key| Some((key.flag_name, key.help?))).collect();
    entries.sort_by_key(|(_, help)| help.position);

    let mut text = String::new();
    for (mut name, help) in entries {
        if name.len() > NAME_WIDTH {
            text += &format!("  {name}\n");
            name = "";
        }

        for line in help.text.lines() {
            text += &format!("  {name:NAME_WIDTH$} {line}\n");
            name = "";
        }
    }
    text
}
