//! Verifies login passwords, with protection against brute-force guessing and against floods of expensive hashes.
//!
//! - One bcrypt hash is verified at a time, on a blocking thread. Keys, sites and clients share that thread's time:
//!   see `verifier`. A new login can wait for one check of each other key or site, which takes up to 4 s.
//! - A correct password is cached as a keyed digest, so further requests need no bcrypt.
//! - The requests of one client for one site are checked one after the other, and a password counts as wrong until it
//!   is verified. Otherwise a client could try thousands of passwords against the cache, and watch which one gets an
//!   immediate response.

mod verifier;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use parking_lot::Mutex;
use scrimp_model::app::{User, Users};
use scrimp_model::name::{AppName, DomainPattern};
use scrimp_model::share::Owner;
use scrimp_pools::pool::Scope;
use tokio::sync::Mutex as Turns;
use tokio::time::timeout_at;

use crate::limit::allowances::{Allowance, Allowances};
use crate::limit::fair_queue::{ClientId, Payer, Work};
use crate::limit::hosts::network;
use crate::limit::logins::verifier::Verifier;

/// A client that has sent this many wrong passwords to an application within [`WINDOW`] must wait.
const WRONG_MAX: usize = 10;
const WINDOW: Duration = Duration::from_secs(60);

/// How long a correct password stays cached after its last use. With the cache, active users need not wait for bcrypt
/// behind a flood of login attempts.
const REMEMBERED: Duration = Duration::from_secs(300);

/// Maximum time that a request waits for its password to be verified.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// The name and password that a client has sent.
pub(crate) struct Credentials {
    pub(crate) name: String,
    pub(crate) password: Vec<u8>,
}

/// Why a login was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoginError {
    /// The request has no credentials.
    Missing,
    /// The name or the password is wrong.
    Wrong,
    /// The client has sent too many wrong passwords, and must wait this long.
    Blocked(Duration),
    /// The password could not be verified within [`WAIT_MAX`].
    Busy,
}

/// The expiry times of a client's recent wrong passwords. A wrong password counts for [`WINDOW`].
#[derive(Debug, Default)]
struct WrongPasswords([Duration; WRONG_MAX]);

impl Allowance for WrongPasswords {
    /// The number of clients whose wrong passwords are tracked, which takes 1.4 MiB. That is more clients than can have
    /// a password verified in a minute.
    const ENTRIES: usize = 8192;

    fn used(&self, now: Duration) -> f64 {
        self.0.iter().filter(|until| **until > now).count() as f64 / WRONG_MAX as f64
    }
}

impl WrongPasswords {
    /// Returns how long the client must wait. Zero if it may try a password.
    fn wait(&mut self, now: Duration) -> Duration {
        self.0.iter().min().map_or(Duration::ZERO, |until| until.saturating_sub(now))
    }

    fn add(&mut self, now: Duration) {
        if let Some(oldest) = self.0.iter_mut().min() {
            *oldest = now + WINDOW;
        }
    }

    /// Removes the newest failed attempt. Each password is counted as wrong before it is verified, and this one has
    /// turned out to be correct.
    fn remove_last(&mut self, _now: Duration) {
        if let Some(newest) = self.0.iter_mut().max() {
            *newest = Duration::ZERO;
        }
    }
}

/// An HMAC of a user's bcrypt hash and a password. It covers the hash so that a password change invalidates the cached
/// password at once.
type Digest = [u8; 32];

/// A cached password that bcrypt has verified.
#[derive(Debug, Default)]
struct RightPassword {
    digest: Digest,
    until: Duration,
}

impl Allowance for RightPassword {
    /// The capacity of the cache of correct passwords, which takes 0.2 MiB. For comparison, an application has at most
    /// 64 users.
    const ENTRIES: usize = 4096;

    fn used(&self, now: Duration) -> f64 {
        self.until.saturating_sub(now).div_duration_f64(REMEMBERED)
    }
}

/// A client of one application: the two parts of its [`Scope`], and the client's network.
type Visitor = (AppName, Option<DomainPattern>, IpAddr);

/// The requests of one [`Visitor`] that are in [`Logins::check`].
#[derive(Debug, Default)]
struct ClientQueue {
    requests: usize,
    /// The lock that makes the client's requests take turns.
    turns: Arc<Turns<()>>,
}

/// The password verifier and its caches, shared by all workers.
#[derive(Debug)]
pub(crate) struct Logins {
    key: hmac::Key,
    right: Allowances<RightPassword>,
    wrong: Allowances<WrongPasswords>,
    clients: Mutex<HashMap<Visitor, ClientQueue>>,
    verifier: Arc<Verifier>,
}

impl Logins {
    /// Creates the verifier, with a random key for its digests.
    ///
    /// # Errors
    /// The system's random number generator has failed.
    pub(crate) fn new() -> anyhow::Result<Arc<Self>> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok();
        Ok(Arc::new(Self {
            key: key.context("the system gives no random numbers")?,
            right: Allowances::new(Instant::now()),
            wrong: Allowances::new(Instant::now()),
            clients: Mutex::default(),
            verifier: Arc::default(),
        }))
    }

    /// Returns the entry of `users` that the credentials match.
    ///
    /// # Errors
    /// Why the login is rejected. A blocked client does not learn whether its password is correct.
    pub(crate) async fn check(
        self: &Arc<Self>,
        owner: Owner,
        (app, site): Scope<'_>,
        users: &Users,
        client: IpAddr,
        credentials: Option<Credentials>,
    ) -> Result<User, LoginError> {
        let key = (app.clone(), site.cloned(), network(client));
        let (slot, turns) = QueueSlot::take(self, key.clone());
        let deadline = tokio::time::Instant::now() + WAIT_MAX;
        let turn = timeout_at(deadline, turns.lock_owned()).await.map_err(|_| LoginError::Busy)?;
        // Give up if waiting for the client's earlier requests has used up the deadline. No time would be left for
        // bcrypt, and the unverified password would count as a wrong one.
        if tokio::time::Instant::now() >= deadline {
            return Err(LoginError::Busy);
        }

        let now = Instant::now();
        if let Some(wait) = self.wrong.update_known(&key, now, WrongPasswords::wait)
            && !wait.is_zero()
        {
            return Err(LoginError::Blocked(wait));
        }

        let Credentials { name, password } = credentials.ok_or(LoginError::Missing)?;
        let named = || users.as_slice().iter().filter(|user| user.name.as_str() == name);
        if let Some(user) = named().find(|user| self.is_remembered(&self.digest(user, &password), now)) {
            return Ok(user.clone());
        }

        // Count the password as wrong before verifying it, so that an attacker cannot avoid the limit on wrong
        // passwords by abandoning the request.
        self.wrong.update(owner, &key, now, WrongPasswords::add);

        // Verify the password of an unknown name against another user's hash, so that timing does not reveal which
        // names exist.
        let is_known = named().next().is_some();
        let dummy = if is_known { None } else { users.as_slice().iter().max_by_key(|user| user.hash.cost()) };
        let candidates: Vec<User> = named().chain(dummy).cloned().collect();

        let payer = Payer { work: Work::Site(owner), client: ClientId::Network(network(client)) };
        let verifier = timeout_at(deadline, self.verifier.acquire(payer)).await;
        let verifier = verifier.map_err(|_| LoginError::Busy)?;

        // Move the lock guards to the blocking thread, so that they are held until bcrypt has finished, even if the
        // request is dropped.
        let verify = move || {
            let slot = slot;
            let _locks = (turn, verifier);
            let logins = &slot.logins;

            let is_right = |user: &User| bcrypt::verify(&password, user.hash.expose()).unwrap_or(false);
            let user = match candidates.into_iter().find(is_right) {
                Some(user) if is_known => user,
                _ => return Err(LoginError::Wrong),
            };

            let digest = logins.digest(&user, &password);
            let now = Instant::now();
            let remember = |right: &mut RightPassword, now| *right = RightPassword { digest, until: now + REMEMBERED };
            logins.right.update(owner, digest, now, remember);
            logins.wrong.update_known(&key, now, WrongPasswords::remove_last);
            Ok(user)
        };
        tokio::task::spawn_blocking(verify).await.unwrap_or(Err(LoginError::Busy))
    }

    fn digest(&self, user: &User, password: &[u8]) -> Digest {
        // All bcrypt hashes have the same length, so hash and password need no separator.
        let mut context = hmac::Context::with_key(&self.key);
        context.update(user.hash.expose().as_bytes());
        context.update(password);

        let mut digest = Digest::default();
        digest.copy_from_slice(context.sign().as_ref());
        digest
    }

    /// Whether `digest` is in the cache of correct passwords. A hit renews the entry.
    fn is_remembered(&self, digest: &Digest, now: Instant) -> bool {
        let renew = |right: &mut RightPassword, now: Duration| {
            let is_valid = right.digest == *digest && now < right.until;
            if is_valid {
                right.until = now + REMEMBERED;
            }
            is_valid
        };

        self.right.update_known(digest, now, renew).unwrap_or(false)
    }
}

/// A guard that counts a login request in its client's queue, in [`Logins::clients`], until it is dropped.
struct QueueSlot {
    logins: Arc<Logins>,
    client: Visitor,
}

impl QueueSlot {
    /// Counts a request of `client`. Also returns the lock on which that client's requests take turns.
    fn take(logins: &Arc<Logins>, client: Visitor) -> (Self, Arc<Turns<()>>) {
        let mut clients = logins.clients.lock();
        let queue = clients.entry(client.clone()).or_default();
        queue.requests += 1;
        (Self { logins: Arc::clone(logins), client }, Arc::clone(&queue.turns))
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        if let Entry::Occupied(mut entry) = self.logins.clients.lock().entry(self.client.clone()) {
            entry.get_mut().requests -= 1;
            if entry.get().requests == 0 {
                entry.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use scrimp_model::share::KeyOwner;

    use super::*;

    /// Logs in as `ann` with `password`. Her correct password is "right".
    async fn check(logins: &Arc<Logins>, client: u8, password: &str) -> Result<(), LoginError> {
        check_at(logins, "web", client, password).await
    }

    /// Like [`check`], at the application `app`, whose backend has the same name.
    async fn check_at(logins: &Arc<Logins>, app: &str, client: u8, password: &str) -> Result<(), LoginError> {
        let users = format!("ann:{}", bcrypt::hash_with_salt("right", 4, [7; 16]).unwrap()).parse().unwrap();
        let credentials = Credentials { name: "ann".to_owned(), password: password.into() };
        let key = KeyOwner::named(app);
        let app = app.parse().unwrap();
        logins.check(key.site(&app), (&app, None), &users, [10, 0, 0, client].into(), Some(credentials)).await.map(drop)
    }

    #[test]
    fn ten_wrong_passwords_within_any_minute_block() {
        let mut wrong = WrongPasswords::default();
        let at = Duration::from_secs;

        for second in (0..10).map(|number| number * 6) {
            assert_eq!(wrong.wait(at(second)), Duration::ZERO);
            wrong.add(at(second));
        }
        assert_eq!((wrong.wait(at(55)), wrong.wait(at(60))), (at(5), at(0)));

        wrong.add(at(60));
        assert_eq!(wrong.wait(at(60)), at(6));

        wrong.remove_last(at(60));
        assert_eq!(wrong.wait(at(60)), at(0));
    }

    #[tokio::test]
    async fn remembered_password_passes_a_busy_verifier_but_helps_no_guesser() {
        let logins = Logins::new().unwrap();
        assert_eq!(check(&logins, 1, "right").await, Ok(()));

        let _flood = logins.verifier.acquire(Payer::default()).await;
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(pin!(check(&logins, 1, "right")).poll(&mut cx), Poll::Ready(Ok(())));

        {
            let mut guess = pin!(check(&logins, 2, "guess"));
            assert!(guess.as_mut().poll(&mut cx).is_pending());
            assert!(pin!(check(&logins, 2, "right")).poll(&mut cx).is_pending(), "it waits behind the guess");
        }

        for _ in 1..WRONG_MAX {
            assert!(pin!(check(&logins, 2, "abandoned")).poll(&mut cx).is_pending());
        }
        assert_matches!(check(&logins, 2, "right").await, Err(LoginError::Blocked(_)));
        assert!(logins.clients.lock().is_empty());
    }

    #[tokio::test]
    async fn guesses_at_one_site_delay_no_login_at_another() {
        let logins = Logins::new().unwrap();
        let mut cx = Context::from_waker(Waker::noop());
        let evil = Work::Site(KeyOwner::named("evil").site(&"evil".parse().unwrap()));
        let slow_check = logins.verifier.acquire(Payer { work: evil, ..Payer::default() }).await;

        // The guesses are not polled again, so a guess that gets its turn keeps it. One has the visitor's address.
        let mut guesses: Vec<_> = (1..50).map(|client| Box::pin(check_at(&logins, "evil", client, "guess"))).collect();
        assert!(guesses.iter_mut().all(|guess| guess.as_mut().poll(&mut cx).is_pending()));
        let mut login = pin!(check_at(&logins, "shop", 1, "right"));
        assert!(login.as_mut().poll(&mut cx).is_pending());

        tokio::time::sleep(Duration::from_millis(60)).await;
        drop(slow_check);
        assert_eq!(login.await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_the_verifier_has_a_limit() {
        let logins = Logins::new().unwrap();
        let _flood = logins.verifier.acquire(Payer::default()).await;
        assert_eq!(check(&logins, 1, "right").await, Err(LoginError::Busy));
    }
}
