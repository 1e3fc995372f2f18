//! Settings in generate mode: each one works, or `scrimp check` names it.
