//! The keys of an application that a real site needs: rules for paths, static files and sticky sessions.

mod cache;
mod config;
mod explain;
mod files;
mod login;
mod php;
mod php_applications;
mod rules;
mod sticky;
mod table;
