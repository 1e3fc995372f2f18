//! An origin that records every connection, request and byte, and responds according to a script.

use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use crate::oracle;
use crate::origin::Origin;
use crate::reader::{DefaultBody, Reader, Stop};
use crate::wait::SOON;
use crate::wire::{Message, ok};

/// A request as it reached the origin.
#[derive(Debug, Clone)]
pub struct ReceivedRequest {
    /// Number of the connection at this origin, from 0.
    pub connection: usize,
    /// Number of the request on its connection, from 0.
    pub number: usize,
    pub message: Message,
    /// The bytes of the request's head.
    pub raw: Vec<u8>,
    /// Whether the complete body has arrived.
    pub is_complete: bool,
}

impl ReceivedRequest {
    pub fn method(&self) -> &str {
        self.message.line.split(' ').next().unwrap()
    }

    pub fn target(&self) -> &str {
        self.message.line.split(' ').nth(1).unwrap()
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.message.field(name)
    }
}

/// A connection to the origin.
#[derive(Debug, Clone, Default)]
pub struct Connection {
    pub bytes: Vec<u8>,
    /// How the connection ended. `None` while it is open.
    pub end: Option<Stop>,
    /// The origin has finished its script for this connection.
    pub is_done: bool,
}

/// A step of a [`Recorder`]'s script. The script runs as soon as a request's head has arrived. After the last step, the
/// origin waits for the next request.
#[derive(Clone)]
pub enum Step {
    /// Reads the request body. If the connection closes before the body is complete, the remaining steps are skipped.
    Body,
    Send(Vec<u8>),
    /// Sends these bytes again and again, until the proxy stops reading.
    Flood(Vec<u8>),
    /// Blocks until the `Gate` is opened, which lets a test control when the script continues.
    Wait(Gate),
    /// Opens the `Gate`, which wakes all threads that wait for it.
    Open(Gate),
    /// Reads until the proxy closes the connection.
    UntilEnd,
    HalfClose,
    Close,
    Reset,
}

impl Step {
    pub fn send(bytes: impl AsRef<[u8]>) -> Self {
        Self::Send(bytes.as_ref().to_vec())
    }

    /// Returns the steps that read the whole request, and then send `bytes` as the response.
    pub fn respond(bytes: impl AsRef<[u8]>) -> Vec<Self> {
        vec![Self::Body, Self::send(bytes)]
    }
}

/// An event that happens once and that threads can wait for.
#[derive(Clone, Default)]
pub struct Gate(Arc<(Mutex<bool>, Condvar)>);

impl Gate {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn open(&self) {
        *self.0.0.lock().unwrap() = true;
        self.0.1.notify_all();
    }

    pub fn is_open(&self) -> bool {
        *self.0.0.lock().unwrap()
    }

    /// Waits until the gate is open, for 30 s at most.
    pub fn wait(&self) {
        let is_open = self.0.0.lock().unwrap();
        drop(self.0.1.wait_timeout_while(is_open, SOON * 3, |is_open| !*is_open).unwrap());
    }
}

/// All connections and requests that a test's backend server has received.
#[derive(Debug, Clone, Default)]
pub struct Log {
    pub connections: Vec<Connection>,
    pub requests: Vec<ReceivedRequest>,
}

impl Log {
    /// Counts the requests whose body arrived completely.
    pub fn complete_requests(&self) -> usize {
        self.requests.iter().filter(|seen| seen.is_complete).count()
    }

    /// Counts the bytes of all connections.
    pub fn bytes(&self) -> usize {
        self.connections.iter().map(|connection| connection.bytes.len()).sum()
    }
}

struct Shared {
    log: Mutex<Log>,
    changed: Condvar,
    script: Script,
}

type Script = Box<dyn Fn(&ReceivedRequest) -> Vec<Step> + Send + Sync>;

/// A backend server for tests ([`Origin`]) that records all it receives, and responds according to a script.
pub struct Recorder {
    pub address: SocketAddr,
    origin: Origin,
    shared: Arc<Shared>,
}

impl Recorder {
    /// Starts an origin that runs the steps of `script` for each request, as soon as the request's head has arrived.
    pub fn new(script: impl Fn(&ReceivedRequest) -> Vec<Step> + Send + Sync + 'static) -> Self {
        let shared = Arc::new(Shared { log: Mutex::default(), changed: Condvar::new(), script: Box::new(script) });
        let serving = Arc::clone(&shared);
        let origin = Origin::start_numbered(move |id, stream| {
            stream.set_nodelay(true).unwrap();
            stream.set_read_timeout(Some(SOON * 3)).unwrap();
            stream.set_write_timeout(Some(SOON * 3)).unwrap();
            serving.serve(id, &stream);
        });
        Self { address: origin.address, origin, shared }
    }

    /// Like [`Recorder::new`], but `script` also gets a step that blocks until the test opens the returned `Gate`.
    pub fn gated(script: impl Fn(&ReceivedRequest, Step) -> Vec<Step> + Send + Sync + 'static) -> (Self, Gate) {
        let gate = Gate::new();
        let wait = Step::Wait(gate.clone());
        (Self::new(move |seen| script(seen, wait.clone())), gate)
    }

    /// Starts an origin that reads each request and closes the connection without a response.
    pub fn closing() -> Self {
        Self::new(|_| vec![Step::Body, Step::Close])
    }

    /// Starts an origin that responds to each request with status 200 and `name` as body.
    pub fn named(name: &'static str) -> Self {
        Self::new(move |_| Step::respond(ok(name)))
    }

    /// Starts an origin that responds to each request with these bytes.
    pub fn responding(bytes: impl AsRef<[u8]>) -> Self {
        let bytes = bytes.as_ref().to_vec();
        Self::new(move |_| Step::respond(&bytes))
    }

    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.shared.log.lock().unwrap()
    }

    /// Returns the recorded requests, except for those that the balancer sends on its own to check whether a backend is
    /// broken. It sends such a check whenever a test delays a response for 2 s.
    pub fn requests(&self) -> Vec<ReceivedRequest> {
        let is_from_client =
            |seen: &&ReceivedRequest| seen.message.fields.iter().all(|(_, value)| value != "scrimp-smoke-test");
        self.log().requests.iter().filter(is_from_client).cloned().collect()
    }

    /// Waits until the log fulfils `condition`, and returns a copy of the log. Fails with the description `what` after
    /// the timeout `SOON`.
    pub fn until(&self, what: &str, condition: impl Fn(&Log) -> bool) -> Log {
        let log = self.log();
        let (log, timeout) = self.shared.changed.wait_timeout_while(log, SOON, |log| !condition(log)).unwrap();
        assert!(!timeout.timed_out(), "not within {SOON:?}: {what}: {log:?}");
        log.clone()
    }

    /// Returns the flaws, such as ambiguous framing, of all requests so far.
    pub fn flaws(&self) -> Vec<String> {
        self.origin.flaws()
    }
}

impl Shared {
    /// Changes the log, and wakes the tests that wait for a condition on it.
    fn change<T>(&self, change: impl FnOnce(&mut Log) -> T) -> T {
        let result = change(&mut self.log.lock().unwrap());
        self.changed.notify_all();
        result
    }

    fn serve(self: &Arc<Self>, id: usize, stream: &TcpStream) {
        self.change(|log| {
            let count = log.connections.len().max(id + 1);
            log.connections.resize_with(count, Connection::default);
        });

        let recorder = Arc::clone(self);
        let mut reader = Reader::with_observer(stream, move |bytes| {
            recorder.change(|log| log.connections[id].bytes.extend_from_slice(bytes));
        });

        let end = self.serve_requests(id, &mut reader, stream);
        if let Stop::Flaw(flaw) = &end {
            oracle::record(flaw);
        }

        self.change(|log| {
            log.connections[id].end = Some(end);
            log.connections[id].is_done = true;
        });
    }

    /// Records the requests on connection `id`, and runs the script for each. Returns why the connection is finished.
    fn serve_requests(&self, id: usize, reader: &mut Reader, stream: &TcpStream) -> Stop {
        for number in 0.. {
            let (message, raw) = match reader.head() {
                Ok(head) => head,
                Err(stop) => return stop,
            };
            oracle::check(&raw);

            let is_complete = has_no_body(&message);
            let request = ReceivedRequest { connection: id, number, message, raw, is_complete };
            if let Err(stop) = self.run_script(request, reader, stream) {
                return stop;
            }
        }
        Stop::End
    }

    /// Records a request whose head has arrived, and runs its script. An error means that the connection is finished.
    fn run_script(
        &self,
        mut request: ReceivedRequest,
        reader: &mut Reader,
        mut stream: &TcpStream,
    ) -> Result<(), Stop> {
        let index = self.change(|log| {
            log.requests.push(request.clone());
            log.requests.len() - 1
        });

        for step in (self.script)(&request) {
            match step {
                Step::Body if request.is_complete => {}
                Step::Body => {
                    let result = reader.body(&mut request.message, DefaultBody::Empty);
                    request.is_complete = result.is_ok();
                    self.change(|log| log.requests[index] = request.clone());
                    result?;
                }
                Step::Send(bytes) => stream.write_all(&bytes).map_err(|_| Stop::Reset)?,
                Step::Flood(bytes) => while stream.write_all(&bytes).is_ok() {},
                Step::Wait(gate) => gate.wait(),
                Step::Open(gate) => gate.open(),
                Step::UntilEnd => return Err(reader.rest().1),
                Step::HalfClose => stream.shutdown(Shutdown::Write).unwrap_or_default(),
                Step::Close => return Err(Stop::End),
                Step::Reset => {
                    // With a linger time of 0, the socket sends a reset once the stream and the reader are dropped.
                    socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO)).unwrap();
                    return Err(Stop::Reset);
                }
            }
        }

        Ok(())
    }
}

fn has_no_body(message: &Message) -> bool {
    !message.fields.iter().any(|(name, value)| match name.as_str() {
        "transfer-encoding" => true,
        "content-length" => value != "0",
        _ => false,
    })
}
