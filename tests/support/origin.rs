//! `Origin`, the server behind the proxy in most tests. For a server that records what it receives and follows a
//! script, see `Recorder`.

use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::oracle::RequestFlaws;
use crate::sockets::{free_port, raise_descriptor_limit};
use crate::wait::until;
use crate::wire::{Message, Wire, ok};

/// A server on a port of its own. Dropping it closes the port, and fails the test if the server received an ambiguous
/// request.
pub struct Origin {
    pub address: SocketAddr,
    /// Number of accepted connections.
    pub accepted: Arc<AtomicUsize>,
    is_stopped: Arc<AtomicBool>,
    flaws: RequestFlaws,
}

impl Drop for Origin {
    fn drop(&mut self) {
        self.stop();
        self.flaws.assert_none();
    }
}

impl Origin {
    /// Starts a server that passes each connection to `handle`, on a thread of its own.
    pub fn start(handle: impl Fn(TcpStream) + Send + Sync + 'static) -> Self {
        Self::start_numbered(move |_, stream| handle(stream))
    }

    /// Like [`Origin::start`]. `handle` also gets the number of the connection, from 0.
    pub fn start_numbered(handle: impl Fn(usize, TcpStream) + Send + Sync + 'static) -> Self {
        // Use `free_port`, which never returns a port twice, instead of port 0. A proxy may still connect after this
        // server is dropped, and must not reach another test's server then.
        Self::start_at(&format!("127.0.0.1:{}", free_port()), handle)
    }

    fn start_at(address: &str, handle: impl Fn(usize, TcpStream) + Send + Sync + 'static) -> Self {
        raise_descriptor_limit();
        let listener = TcpListener::bind(address).unwrap();
        let origin = Self {
            address: listener.local_addr().unwrap(),
            accepted: Arc::default(),
            is_stopped: Arc::default(),
            flaws: RequestFlaws::default(),
        };

        let accepted = Arc::clone(&origin.accepted);
        let is_stopped = Arc::clone(&origin.is_stopped);
        let flaws = origin.flaws.clone();
        let handle = Arc::new(handle);
        thread::spawn(move || {
            for stream in listener.incoming() {
                if is_stopped.load(Ordering::SeqCst) {
                    return;
                }
                let Ok(stream) = stream else {
                    // Some tests exhaust the file descriptors of this process. Wait until some are free again.
                    thread::sleep(Duration::from_millis(20));
                    continue;
                };

                let number = accepted.fetch_add(1, Ordering::SeqCst);
                let handle = Arc::clone(&handle);
                let flaws = flaws.clone();
                thread::spawn(move || {
                    flaws.record_for_this_thread();
                    handle(number, stream);
                });
            }
        });

        origin
    }

    /// Starts a server that echoes all bytes.
    pub fn echo() -> Self {
        Self::start(|stream| echo(&stream))
    }

    /// Starts a server that sends `name` on each connection, then echoes.
    pub fn greeting(name: &'static str) -> Self {
        Self::start(move |mut stream| {
            let _ = stream.write_all(name.as_bytes());
            echo(&stream);
        })
    }

    /// Starts a server that sends `name` and a line feed on each connection, then closes it.
    pub fn line(name: &str) -> Self {
        let name = name.to_owned();
        Self::start(move |mut stream| {
            let _ = writeln!(stream, "{name}");
        })
    }

    /// Starts an HTTP server that responds to each request with the bytes that `respond` returns. `None` closes the
    /// connection.
    pub fn http(respond: impl Fn(&Message) -> Option<Vec<u8>> + Send + Sync + 'static) -> Self {
        Self::http_at(&format!("127.0.0.1:{}", free_port()), respond)
    }

    /// Like [`Origin::http`], at `address`.
    pub fn http_at(address: &str, respond: impl Fn(&Message) -> Option<Vec<u8>> + Send + Sync + 'static) -> Self {
        Self::start_at(address, move |_, stream| {
            let mut wire = Wire::new(stream);
            while let Some(request) = wire.request() {
                let Some(response) = respond(&request) else {
                    return;
                };
                if wire.stream.write_all(&response).is_err() {
                    return;
                }
            }
        })
    }

    /// Starts an HTTP server that responds with `name` as the body.
    pub fn named(name: &'static str) -> Self {
        Self::http(move |_| Some(ok(name)))
    }

    /// Starts an HTTP server that responds with `name` and a line feed, like `scrimp demo-app`.
    pub fn http_line(name: &str) -> Self {
        let name = name.to_owned();
        let length = name.len() + 1;
        Self::http(move |_| {
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\nx-served-by: {name}");
            Some(format!("{head}\r\n\r\n{name}\n").into_bytes())
        })
    }

    /// Starts an HTTP server that echoes each request in the response body: the request line, the headers, an empty
    /// line and the body.
    pub fn mirror() -> Self {
        Self::http(|request| {
            let fields: String = request.fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
            Some(ok(&format!("{}\n{fields}\n{}", request.line, String::from_utf8_lossy(&request.body))))
        })
    }

    /// Starts an HTTP server at `address`, for example `127.0.0.2:0`. It responds with `name`, a line feed, and the
    /// unparsed head of the request.
    pub fn raw_mirror(name: &str, address: &str) -> Self {
        let name = name.to_owned();
        Self::start_at(address, move |_, stream| {
            let mut wire = Wire::new(stream);
            while wire.head().is_some() {
                let response = ok(&format!("{name}\n{}", String::from_utf8_lossy(wire.raw_head())));
                if wire.stream.write_all(&response).is_err() {
                    return;
                }
            }
        })
    }

    /// Returns the flaws, such as ambiguous framing, of all requests so far.
    pub fn flaws(&self) -> Vec<String> {
        self.flaws.all()
    }

    pub fn port(&self) -> u16 {
        self.address.port()
    }

    pub fn ip(&self) -> String {
        self.address.ip().to_string()
    }

    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }

    /// Closes the port, and waits until connections to it are refused. Existing connections stay open.
    pub fn stop_listening(&self) {
        self.stop();
        until("the origin's port is closed", || TcpStream::connect(self.address).is_err());
    }

    /// Makes the accepting thread close the port.
    fn stop(&self) {
        if !self.is_stopped.swap(true, Ordering::SeqCst) {
            // Connect once to wake the thread that is blocked in `accept`, so that it sees `is_stopped`.
            let _ = TcpStream::connect(self.address);
        }
    }
}

/// Sends back all bytes until the client closes its sending half, and then closes the server's sending half.
pub fn echo(stream: &TcpStream) {
    let _ = io::copy(&mut &*stream, &mut &*stream);
    let _ = stream.shutdown(Shutdown::Write);
}
