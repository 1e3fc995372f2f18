//! The admin API, invitations, and secrets in messages.
