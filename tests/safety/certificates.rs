//! Certificates, TLS clients and domain names that are unusual but valid.
