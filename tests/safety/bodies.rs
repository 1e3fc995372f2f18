//! What an application receives of a request's body.
