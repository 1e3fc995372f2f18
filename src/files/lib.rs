//! Serves a directory over HTTP, for an application with the key `files`.
