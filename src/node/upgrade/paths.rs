//! The text with which the new process of an upgrade announces its `lb.direct`. This module does no I/O.
//!
//! The old process must take the new one's direct paths before it hands over. Its last requests reach a tunnelled backend
//! through the new process's alias, and a backend on the direct path has none.

use scrimp_model::app::PRIVATE_NETWORKS;
use scrimp_model::pool_settings::Direct;

/// Returns the announcement, such as `direct=10.0.0.0/8,fc00::/7` or `direct=unset`.
pub(super) fn write(direct: &Direct) -> String {
    match direct {
        Direct::Unset => "direct=unset".to_owned(),
        Direct::Networks(networks) => {
            let networks: Vec<String> = networks.iter().map(ToString::to_string).collect();
            format!("direct={}", networks.join(","))
        }
    }
}

/// Returns the setting for the old process, whose own is `own`, after the new one has announced `text`.
///
/// It keeps its own if that allows each direct path of the new process. The upgrade may still be refused, so no request
/// must move to a tunnel that has not been checked yet.
pub(crate) fn for_handover(text: &str, own: &Direct) -> Direct {
    let announced = read(text, own);
    let Direct::Networks(allowed) = own else { return announced };

    let needed = match &announced {
        Direct::Unset => &PRIVATE_NETWORKS[..],
        Direct::Networks(networks) => networks,
    };
    let is_covered = needed.iter().all(|network| allowed.iter().any(|wider| wider.contains(network)));
    if is_covered { own.clone() } else { announced }
}

/// Returns the setting that the new process has announced in `text`. `own` is the setting of the old process.
fn read(text: &str, own: &Direct) -> Direct {
    match text.split(' ').find_map(|word| word.strip_prefix("direct=")) {
        Some("unset") => Direct::Unset,
        Some(list) => Direct::Networks(list.split(',').filter_map(|network| network.parse().ok()).collect()),
        // Version 0.10 announces nothing, and its default is the private networks.
        None if *own == Direct::Unset => Direct::Networks(PRIVATE_NETWORKS.to_vec()),
        None => own.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_or_its_absence_gives_the_setting() {
        let private = Direct::Networks(PRIVATE_NETWORKS.to_vec());
        let none = Direct::Networks(Vec::new());
        for direct in [&Direct::Unset, &private, &none] {
            assert_eq!(read(&format!("{} later=word", write(direct)), &none), *direct);
        }

        assert_eq!([read("", &Direct::Unset), read("", &none)], [private, none]);
    }

    #[test]
    fn old_process_moves_no_request_into_a_tunnel() {
        let private = Direct::Networks(PRIVATE_NETWORKS.to_vec());
        for announced in ["direct=unset", "direct=", "direct=10.1.0.0/16"] {
            assert_eq!(for_handover(announced, &private), private);
        }

        assert_eq!(for_handover(&write(&private), &Direct::Unset), private);
        assert_eq!(for_handover(&write(&private), &Direct::Networks(Vec::new())), private);
    }
}
