# Opens one pull request a week for compatible updates of crates, and one for updates of actions.
# An incompatible update of a crate gets its own pull request. The cooldown does not delay security updates.
version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    cooldown:
      default-days: 7
    commit-message:
      prefix: dependencies
    groups:
      crates:
        update-types: [minor, patch]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    cooldown:
      default-days: 7
    commit-message:
      prefix: workflows
    groups:
      actions:
        patterns: ["*"]
