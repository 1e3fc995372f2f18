//! Builds the text of a message, and formats it for each kind of webhook. This module does no I/O.

use scrimp_model::alert::{Alert, MESSAGES_PER_HOUR, News, shorten};
use scrimp_model::name::{ClusterName, NodeName};
use serde_json::json;

use crate::settings::Format;

/// Maximum length of a message. Discord allows 2,000 characters, and ntfy 4,096 bytes.
const MESSAGE_BYTES_MAX: usize = 2000;

/// Bytes of a message that are reserved for its title and for the note about the hourly limit.
const FRAME_BYTES: usize = 200;

/// One webhook notification. It bundles the alerts that are due at the same time, either all problems or all
/// recoveries.
#[derive(Debug, Clone)]
pub(crate) struct Message {
    pub(crate) news: News,
    pub(crate) alerts: Vec<Alert>,
    /// Whether this message is the last that the hourly limit on alert messages allows, so that further ones will be
    /// delayed.
    pub(crate) reaches_limit: bool,
}

impl Message {
    /// Returns a comma-separated list of what the alerts in this message are about, for the log.
    pub(crate) fn subjects(&self) -> String {
        self.alerts.iter().map(|alert| alert.subject.to_string()).collect::<Vec<_>>().join(", ")
    }

    /// Returns the content, with a line for each alert. Long lines are truncated, so that all alerts fit into one
    /// message.
    pub(crate) fn content(&self) -> Content {
        let line = |alert: &Alert| match self.news {
            News::Problem if alert.is_over() => format!("{} (over by now): {}", alert.subject, alert.text),
            News::Problem if alert.text.to_string().starts_with(&alert.subject.to_string()) => alert.text.to_string(),
            News::Problem => format!("{}: {}", alert.subject, alert.text),
            News::Resolved => format!("{}: no problem any more", alert.subject),
        };

        let line_bytes = (MESSAGE_BYTES_MAX - FRAME_BYTES) / self.alerts.len().max(1) - 1;
        let mut lines: Vec<String> = self.alerts.iter().map(|alert| shorten(line(alert), line_bytes)).collect();
        if self.reaches_limit {
            lines.push(format!("Further messages may be late: scrimp sends at most {MESSAGES_PER_HOUR} in an hour."));
        }

        let state = match self.news {
            News::Problem => "problem",
            News::Resolved => "resolved",
        };
        Content { state, text: lines.join("\n") }
    }
}

/// The content of a message, independent of the webhook's format.
#[derive(Debug)]
pub(crate) struct Content {
    /// The kind of alert message: `problem`, `resolved` or `test`.
    pub(crate) state: &'static str,
    pub(crate) text: String,
}

/// The headers and the body of a POST request to a webhook.
#[derive(Debug)]
pub(crate) struct Post {
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: String,
}

impl Content {
    /// Formats this content as a request to a webhook. `node` is the balancer that sends it.
    pub(crate) fn post(&self, format: Format, cluster: &ClusterName, node: &NodeName) -> Post {
        let Self { state, text } = self;
        let title = format!("scrimp cluster {cluster}: {state}");

        let body = match format {
            Format::Json => json!({ "cluster": cluster, "node": node, "state": state, "text": text }),
            Format::Slack => json!({ "text": format!("{title}\n{text}") }),
            Format::Discord => json!({ "content": format!("{title}\n{text}") }),
            Format::Ntfy => {
                let headers = vec![("content-type", "text/plain; charset=utf-8".to_owned()), ("title", title)];
                return Post { headers, body: text.clone() };
            }
        };

        Post { headers: vec![("content-type", "application/json".to_owned())], body: body.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use scrimp_model::alert::{ALERTS_MAX, AlertState, Ledger, Subject};
    use serde_json::Value;

    use super::*;

    #[test]
    fn fullest_ledger_fits_one_message_and_half_a_document() {
        let name = |number: u32| format!("{number:064}").parse::<NodeName>().unwrap();
        let names: [NodeName; 20] = std::array::from_fn(|number| name(number as u32));
        let mut ledger = Ledger::default();

        let mut ids = 1_000_000_000..;
        let mut raise = |ledger: &mut Ledger, subject: Subject| {
            let mut other = Ledger::default();
            let awaited = subject.awaited().unwrap();
            other.raise(subject, "\"@\n".repeat(999).into(), awaited, &names.each_ref(), ids.next().unwrap());
            ledger.merge(&other, Duration::ZERO);
        };

        for _ in 0..300 {
            raise(&mut ledger, Subject::Balancer(name(0)));
            ledger.forget(&Subject::Balancer(name(0)));
        }
        for number in 0..1000 {
            raise(&mut ledger, Subject::Balancer(name(number % 100)));
        }

        let message = Message { news: News::Problem, alerts: ledger.alerts().to_vec(), reaches_limit: true };
        let post = message.content().post(Format::Discord, &"c".repeat(64).parse().unwrap(), &name(0));
        let body: Value = serde_json::from_str(&post.body).unwrap();
        let content = body["content"].as_str().unwrap();
        assert!(content.len() <= MESSAGE_BYTES_MAX && content.lines().count() == ALERTS_MAX + 2, "{content}");

        let present = ledger.alerts().iter().map(|alert| alert.subject.clone()).collect();
        let state = AlertState { ledger, present, rank: Some(0), is_sender: true, ..AlertState::default() };
        let bytes = serde_json::to_vec(&state).unwrap().len();
        assert!(bytes < 30 * 1024, "{bytes}");
    }

    #[test]
    fn text_of_another_balancer_mentions_nobody() {
        let alert =
            json!({ "subject": { "Shared": "<!here>" }, "text": "@everyone <@1>", "known": [], "episodes": {} });
        let alerts = vec![serde_json::from_value(alert).unwrap()];

        let content = Message { news: News::Problem, alerts, reaches_limit: false }.content();
        assert!(!content.text.contains(['@', '<']) && content.text.contains("everyone"), "{content:?}");
    }
}
