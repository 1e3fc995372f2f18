//! Cases for the rules of HTTP/2 (RFC 9113) and HPACK (RFC 7541), section by section: what the client sends, and how
//! the server must react.
//!
//! Where the RFC lets the server choose, both reactions are accepted: it may treat a stream error as a connection error
//! (5.4.2). Error codes are those of the section. Some cases also accept the more general PROTOCOL_ERROR: see `HPACK`
//! and `LATE`.

use support::SOON;
use support::frames::*;

/// The required reaction of the server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Want {
    /// The connection stays open.
    Alive,
    /// A response with status 200 on this stream, and the connection stays open.
    Served(u32),
    /// GOAWAY with one of these codes, then the end of the connection.
    Connection(&'static [u32]),
    /// RST_STREAM on this stream with one of these codes, or GOAWAY with one of them.
    Stream(u32, &'static [u32]),
    /// `Stream` with PROTOCOL_ERROR or COMPRESSION_ERROR, and nothing reaches the origin.
    Malformed(u32),
    /// Like `Malformed`, for an error after the head: a part of the request may reach the origin, but never all of it.
    /// The request must be for `/count`.
    Broken(u32),
    /// An error response of the proxy with this status, and nothing reaches the origin.
    Status(u32, u16),
    /// The connection ends in any way.
    Closed,
    /// The function returns `true`.
    Check(fn(&mut Client) -> bool),
}

pub(crate) struct Case {
    pub(crate) section: &'static str,
    pub(crate) what: &'static str,
    pub(crate) want: Want,
    /// Whether the client exchanges the preface and settings with the server before `act`.
    pub(crate) has_settings: bool,
    pub(crate) act: fn(&mut Client),
}

/// Codes for header blocks that cannot be decoded: COMPRESSION_ERROR (4.3), or the more general PROTOCOL_ERROR.
const HPACK: &[u32] = &[COMPRESSION_ERROR, PROTOCOL_ERROR];
/// Codes for frames after the end of a stream: STREAM_CLOSED, or the more general PROTOCOL_ERROR.
const LATE: &[u32] = &[STREAM_CLOSED, PROTOCOL_ERROR];
const PROTOCOL: &[u32] = &[PROTOCOL_ERROR];
const SIZE: &[u32] = &[FRAME_SIZE_ERROR];
const FLOW: &[u32] = &[FLOW_CONTROL_ERROR];

use Want::{Alive, Broken, Check, Closed, Connection, Malformed, Served, Status, Stream};

const fn case(section: &'static str, what: &'static str, want: Want, act: fn(&mut Client)) -> Case {
    Case { section, what, want, has_settings: true, act }
}

/// A case that begins with an unused connection: `act` also sends the preface.
const fn raw(section: &'static str, what: &'static str, want: Want, act: fn(&mut Client)) -> Case {
    Case { section, what, want, has_settings: false, act }
}

/// Sends a GET with additional fields.
fn get_with(client: &mut Client, more: &[(&str, &str)]) {
    client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "/", more));
}

/// Sends a request with only these fields.
fn send_fields(client: &mut Client, fields: &[(&str, &str)]) {
    client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(fields));
}

/// Sends a GET whose header block continues with these bytes after the usual fields.
fn get_with_block(client: &mut Client, more: &[u8]) {
    let block = [&request("GET", "/", &[])[..], more].concat();
    client.send(HEADERS, END_HEADERS | END_STREAM, 1, block);
}

fn wait_for_answer(client: &mut Client, stream: u32) {
    assert!(client.response(stream).status == 200);
}

fn preface_and_settings() -> Vec<u8> {
    [PREFACE, &Frame::new(SETTINGS, 0, 0, []).bytes()].concat()
}

fn get_frame(stream: u32) -> Vec<u8> {
    Frame::new(HEADERS, END_HEADERS | END_STREAM, stream, request("GET", "/", &[])).bytes()
}

// Fields of HPACK's static table, as they are in a header block.
const METHOD_GET: u8 = 0x82;
const SCHEME_HTTP: u8 = 0x86;
const PATH_ROOT: u8 = 0x84;

/// Encodes `:authority: a.example` as a literal that the server must add to the dynamic table.
fn authority_indexed() -> Vec<u8> {
    let mut block = vec![0x41];
    put_text(&mut block, b"a.example");
    block
}

pub(crate) const CASES: &[Case] = &[
    // 3.4: the preface
    raw(
        "3.4",
        "the first frame of the server is SETTINGS",
        Check(|client| client.frames[0].kind == SETTINGS),
        |client| {
            client.send_bytes(preface_and_settings());
            client.until("a frame", |client| !client.frames.is_empty());
        },
    ),
    raw("3.4", "a request together with the preface", Served(1), |client| {
        client.send_bytes([preface_and_settings(), get_frame(1)].concat());
    }),
    raw("3.4", "a preface and a request, byte by byte", Served(1), |client| {
        for byte in [preface_and_settings(), get_frame(1)].concat() {
            client.send_bytes([byte]);
        }
    }),
    raw("3.4", "an invalid preface", Closed, |client| client.send_bytes("INVALID CONNECTION PREFACE\r\n\r\n")),
    raw("3.4", "a preface with a wrong end", Closed, |client| {
        client.send_bytes("PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n");
        client.send(SETTINGS, 0, 0, []);
    }),
    raw("3.4", "a preface for HTTP/3.0", Closed, |client| client.send_bytes("PRI * HTTP/3.0\r\n\r\nSM\r\n\r\n")),
    raw("3.4", "PING before SETTINGS", Connection(PROTOCOL), |client| {
        client.send_bytes([PREFACE, &Frame::new(PING, 0, 0, [0; 8]).bytes()].concat());
    }),
    raw("3.4", "a request before SETTINGS", Connection(PROTOCOL), |client| {
        client.send_bytes([PREFACE, &get_frame(1)].concat());
    }),
    raw("3.4", "the ACK of SETTINGS before our own SETTINGS", Connection(PROTOCOL), |client| {
        client.send_bytes([PREFACE, &Frame::new(SETTINGS, ACK, 0, []).bytes()].concat());
    }),
    // 4.1: frame format
    case("4.1", "an unknown frame type is ignored", Alive, |client| client.send(0x16, 0, 0, [0; 8])),
    case("4.1", "an unknown frame type on a stream is ignored", Served(1), |client| {
        client.send(0x16, 0xff, 1, [0; 8]);
        client.get(1, "/");
    }),
    case("4.1", "undefined flags are ignored", Alive, |client| client.send(PING, 0x16, 0, [0; 8])),
    case("4.1", "undefined flags of HEADERS are ignored", Served(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM | 0xd2 & !PRIORITIZED, 1, request("GET", "/", &[]));
    }),
    case("4.1", "the reserved bit is ignored", Alive, |client| client.send(PING, 0, 1 << 31, [0; 8])),
    case("4.1", "the reserved bit of a request is ignored", Served(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1 | 1 << 31, request("GET", "/", &[]));
    }),
    // 4.2: frame size
    case("4.2", "DATA of 2^14 bytes", Served(1), |client| {
        client.post(1, "/", &[]);
        client.data(1, END_STREAM, [b'x'; 1 << 14]);
    }),
    case("4.2", "DATA above the maximum frame size", Stream(1, SIZE), |client| {
        client.post(1, "/", &[]);
        client.data(1, END_STREAM, [b'x'; (1 << 14) + 1]);
    }),
    case("4.2", "HEADERS above the maximum frame size", Connection(SIZE), |client| {
        let value = "x".repeat(1 << 14);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "/", &[("x", &value)]));
    }),
    case("4.2", "an unknown frame above the maximum frame size", Connection(SIZE), |client| {
        client.send(0x16, 0, 0, vec![0; (1 << 14) + 1]);
    }),
    // 4.3: header blocks
    case("4.3", "a header block that cannot be decoded", Connection(HPACK), |client| {
        // Index 0 is invalid.
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, [0x80]);
    }),
    case("4.3", "a header block that is cut off", Connection(HPACK), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, [METHOD_GET, SCHEME_HTTP, 0x41, 9, b'a']);
    }),
    case("4.3", "PRIORITY within a header block", Connection(PROTOCOL), |client| {
        client.send(HEADERS, END_STREAM, 1, request("GET", "/", &[]));
        client.send(PRIORITY, 0, 1, [0, 0, 0, 0, 0]);
        client.send(CONTINUATION, END_HEADERS, 1, []);
    }),
    case("4.3", "HEADERS of another stream within a header block", Connection(PROTOCOL), |client| {
        client.send(HEADERS, END_STREAM, 1, request("GET", "/", &[]));
        client.get(3, "/");
    }),
    case("4.3", "an unknown frame within a header block", Connection(PROTOCOL), |client| {
        client.send(HEADERS, END_STREAM, 1, request("GET", "/", &[]));
        client.send(0x16, 0, 0, []);
        client.send(CONTINUATION, END_HEADERS, 1, []);
    }),
    case("4.3", "header blocks share one dynamic table", Served(3), |client| {
        let first = [&[METHOD_GET, SCHEME_HTTP, PATH_ROOT][..], &authority_indexed()].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, first);
        wait_for_answer(client, 1);
        client.send(HEADERS, END_HEADERS | END_STREAM, 3, [METHOD_GET, SCHEME_HTTP, PATH_ROOT, 0xbe]);
    }),
    case("4.3", "the header block of a refused request updates the table", Served(3), |client| {
        let mut first = [&[METHOD_GET, SCHEME_HTTP, PATH_ROOT][..], &authority_indexed()].concat();
        first.extend(block(&[("connection", "close")]));
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, first);
        client.send(HEADERS, END_HEADERS | END_STREAM, 3, [METHOD_GET, SCHEME_HTTP, PATH_ROOT, 0xbe]);
    }),
    // 5.1: idle streams
    case("5.1", "idle stream: DATA", Connection(PROTOCOL), |client| client.data(1, END_STREAM, "x")),
    case("5.1", "idle stream: RST_STREAM", Connection(PROTOCOL), |client| client.reset(1, CANCEL)),
    case("5.1", "idle stream: WINDOW_UPDATE", Connection(PROTOCOL), |client| client.window(1, 100)),
    case("5.1", "idle stream: CONTINUATION", Connection(PROTOCOL), |client| {
        client.send(CONTINUATION, END_HEADERS, 1, request("GET", "/", &[]));
    }),
    case("5.1", "idle stream: PRIORITY", Served(1), |client| {
        client.send(PRIORITY, 0, 1, [0, 0, 0, 0, 16]);
        client.get(1, "/");
    }),
    // 5.1: half-closed streams (the client has sent its end)
    case("5.1", "half-closed stream: DATA", Stream(1, LATE), |client| {
        client.get(1, "/wait");
        client.data(1, END_STREAM, "x");
    }),
    case("5.1", "half-closed stream: HEADERS", Stream(1, LATE), |client| {
        client.get(1, "/wait");
        client.get(1, "/wait");
    }),
    case("5.1", "half-closed stream: CONTINUATION", Connection(LATE), |client| {
        client.get(1, "/wait");
        client.send(CONTINUATION, END_HEADERS, 1, block(&[("x", "y")]));
    }),
    case("5.1", "half-closed stream: WINDOW_UPDATE, PRIORITY", Alive, |client| {
        client.get(1, "/wait");
        client.window(1, 1);
        client.send(PRIORITY, 0, 1, [0, 0, 0, 0, 16]);
    }),
    case("5.1", "half-closed stream: RST_STREAM", Served(3), |client| {
        client.get(1, "/wait");
        client.reset(1, CANCEL);
        client.get(3, "/");
    }),
    // 5.1: closed streams
    case("5.1", "stream closed by a reset: DATA", Stream(1, LATE), |client| {
        client.post(1, "/wait", &[]);
        client.reset(1, CANCEL);
        client.data(1, END_STREAM, "x");
    }),
    case("5.1", "stream closed by a reset: HEADERS", Stream(1, LATE), |client| {
        client.post(1, "/wait", &[]);
        client.reset(1, CANCEL);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&[("x", "y")]));
    }),
    case("5.1", "stream closed by a reset: CONTINUATION", Connection(LATE), |client| {
        client.post(1, "/wait", &[]);
        client.reset(1, CANCEL);
        client.send(CONTINUATION, END_HEADERS, 1, block(&[("x", "y")]));
    }),
    case("5.1", "closed stream: DATA", Stream(1, LATE), |client| {
        client.get(1, "/");
        wait_for_answer(client, 1);
        client.data(1, END_STREAM, "x");
    }),
    case("5.1", "closed stream: HEADERS", Connection(LATE), |client| {
        client.get(1, "/");
        wait_for_answer(client, 1);
        client.get(1, "/");
    }),
    case("5.1", "closed stream: CONTINUATION", Connection(LATE), |client| {
        client.get(1, "/");
        wait_for_answer(client, 1);
        client.send(CONTINUATION, END_HEADERS, 1, block(&[("x", "y")]));
    }),
    case("5.1", "closed stream: WINDOW_UPDATE, RST_STREAM, PRIORITY", Alive, |client| {
        client.get(1, "/");
        wait_for_answer(client, 1);
        client.window(1, 1);
        client.reset(1, CANCEL);
        client.send(PRIORITY, 0, 1, [0, 0, 0, 0, 16]);
    }),
    case("5.1", "frames on a stream that the proxy has just reset are ignored", Served(3), |client| {
        client.post(1, "/", &[("content-length", "1")]);
        client.data(1, 0, "xx");
        client.data(1, 0, "xx");
        client.window(1, 1);
        client.get(3, "/");
    }),
    // 5.1.1: stream numbers
    case("5.1.1", "an even stream number", Connection(PROTOCOL), |client| client.get(2, "/")),
    case("5.1.1", "a lower stream number than before", Connection(LATE), |client| {
        client.get(5, "/");
        wait_for_answer(client, 5);
        client.get(3, "/");
    }),
    case("5.1.1", "skipped stream numbers", Served(101), |client| client.get(101, "/")),
    case("5.1.1", "the highest stream number", Served((1 << 31) - 1), |client| client.get((1 << 31) - 1, "/")),
    // 5.1.2: number of streams
    case(
        "5.1.2",
        "the server announces a limit of streams",
        Check(|client| client.settings.get(&3).is_some_and(|&most| most <= 1000)),
        |_| {},
    ),
    case("5.1.2", "more streams than allowed", Stream(201, &[PROTOCOL_ERROR, REFUSED_STREAM]), |client| {
        let most = client.settings[&3];
        assert_eq!(most, 100);
        for number in 0..=most {
            client.get(1 + 2 * number, "/wait");
        }
    }),
    // 5.3.1 of RFC 7540: stream dependencies, which RFC 9113 allows to ignore
    case("5.3.1", "HEADERS that depend on their own stream", Stream(1, PROTOCOL), |client| {
        let payload = [&[0, 0, 0, 1, 16][..], &request("GET", "/wait", &[])].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM | PRIORITIZED, 1, payload);
    }),
    case("5.3.1", "PRIORITY that depends on its own stream", Stream(1, PROTOCOL), |client| {
        client.get(1, "/wait");
        client.send(PRIORITY, 0, 1, [0, 0, 0, 1, 16]);
    }),
    // 5.4.1: connection errors
    case(
        "5.4.1",
        "GOAWAY contains the last stream, then the connection ends",
        Check(|client| {
            client.until_within(SOON, |client| client.is_closed);
            client.is_closed && client.goaways == [(1, PROTOCOL_ERROR)]
        }),
        |client| {
            client.get(1, "/");
            wait_for_answer(client, 1);
            client.send(PING, 0, 1, [0; 8]);
        },
    ),
    // 5.5: extensions
    case("5.5", "an unknown frame between DATA", Served(1), |client| {
        client.post(1, "/", &[]);
        client.send(0xfe, 0xff, 1, [1, 2, 3]);
        client.data(1, END_STREAM, "x");
    }),
    case("5.5", "an unknown setting", Alive, |client| client.send(SETTINGS, 0, 0, setting(0xffff, 1))),
    // 6.1: DATA
    case("6.1", "DATA on stream 0", Connection(PROTOCOL), |client| client.data(0, END_STREAM, "x")),
    case("6.1", "DATA: padding longer than the payload", Connection(PROTOCOL), |client| {
        client.post(1, "/", &[]);
        client.data(1, END_STREAM | PADDED, [6, 1, 2, 3, 4, 5]);
    }),
    case("6.1", "DATA: padding as long as the payload", Connection(PROTOCOL), |client| {
        client.post(1, "/", &[]);
        client.data(1, END_STREAM | PADDED, [1]);
    }),
    case("6.1", "DATA: PADDED without a length", Connection(&[PROTOCOL_ERROR, FRAME_SIZE_ERROR]), |client| {
        client.post(1, "/", &[]);
        client.data(1, END_STREAM | PADDED, []);
    }),
    case("6.1", "DATA: only padding", Served(1), |client| {
        client.post(1, "/", &[]);
        client.data(1, END_STREAM | PADDED, [3, 0, 0, 0]);
    }),
    case("6.1", "DATA: padding of 255 bytes", Served(1), |client| {
        client.post(1, "/", &[]);
        client.data(1, END_STREAM | PADDED, [&[255, b'x'][..], &[0; 255]].concat());
    }),
    // 6.2: HEADERS
    case("6.2", "HEADERS on stream 0", Connection(PROTOCOL), |client| client.get(0, "/")),
    case("6.2", "HEADERS: padding longer than the payload", Connection(PROTOCOL), |client| {
        let payload = [&[255][..], &request("GET", "/", &[])].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM | PADDED, 1, payload);
    }),
    case("6.2", "HEADERS: padding", Served(1), |client| {
        let payload = [&[3][..], &request("GET", "/", &[]), &[0; 3]].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM | PADDED, 1, payload);
    }),
    case("6.2", "HEADERS: priority", Served(1), |client| {
        let payload = [&[0x80, 0, 0, 0, 255][..], &request("GET", "/", &[])].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM | PRIORITIZED, 1, payload);
    }),
    case("6.2", "HEADERS: padding and priority", Served(1), |client| {
        let payload = [&[1, 0, 0, 0, 0, 0][..], &request("GET", "/", &[]), &[0]].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM | PRIORITIZED | PADDED, 1, payload);
    }),
    case("6.2", "HEADERS: priority that is cut off", Connection(&[FRAME_SIZE_ERROR, PROTOCOL_ERROR]), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM | PRIORITIZED, 1, [0, 0, 0]);
    }),
    case("6.2", "RST_STREAM within a header block", Connection(PROTOCOL), |client| {
        client.send(HEADERS, END_STREAM, 1, request("GET", "/", &[]));
        client.reset(1, CANCEL);
    }),
    // 6.3: PRIORITY
    case("6.3", "PRIORITY on stream 0", Connection(PROTOCOL), |client| client.send(PRIORITY, 0, 0, [0, 0, 0, 0, 16])),
    case("6.3", "PRIORITY of 4 bytes", Stream(1, SIZE), |client| {
        client.get(1, "/wait");
        client.send(PRIORITY, 0, 1, [0; 4]);
    }),
    case("6.3", "PRIORITY of 6 bytes", Stream(1, SIZE), |client| {
        client.get(1, "/wait");
        client.send(PRIORITY, 0, 1, [0; 6]);
    }),
    // 6.4: RST_STREAM
    case("6.4", "RST_STREAM on stream 0", Connection(PROTOCOL), |client| client.reset(0, CANCEL)),
    case("6.4", "RST_STREAM of 3 bytes", Connection(SIZE), |client| {
        client.get(1, "/wait");
        client.send(RST_STREAM, 0, 1, [0; 3]);
    }),
    case("6.4", "RST_STREAM of 5 bytes", Connection(SIZE), |client| {
        client.get(1, "/wait");
        client.send(RST_STREAM, 0, 1, [0; 5]);
    }),
    case("6.4", "RST_STREAM on an idle stream with a high number", Connection(PROTOCOL), |client| {
        client.reset(999, CANCEL);
    }),
    case("6.4", "RST_STREAM with an unknown code", Served(3), |client| {
        client.get(1, "/wait");
        client.reset(1, 0xdead_beef);
        client.get(3, "/");
    }),
    case(
        "6.4",
        "the proxy sends nothing on a stream after its reset",
        Check(|client| client.is_alive() && !client.responses.contains_key(&1)),
        |client| {
            client.post(1, "/", &[]);
            client.reset(1, CANCEL);
        },
    ),
    // 6.5: SETTINGS
    case(
        "6.5",
        "SETTINGS are acknowledged",
        Check(|client| client.frames.iter().any(|it| it.kind == SETTINGS && it.flags == ACK)),
        |client| {
            client.send(SETTINGS, 0, 0, []);
            assert!(client.is_alive());
        },
    ),
    case("6.5", "SETTINGS ACK with a payload", Connection(SIZE), |client| {
        client.send(SETTINGS, 0, 0, []);
        client.send(SETTINGS, ACK, 0, setting(1, 1));
    }),
    case("6.5", "SETTINGS on a stream", Connection(PROTOCOL), |client| client.send(SETTINGS, 0, 1, setting(3, 100))),
    case("6.5", "SETTINGS of 3 bytes", Connection(SIZE), |client| client.send(SETTINGS, 0, 0, [0; 3])),
    case("6.5", "SETTINGS of 7 bytes", Connection(SIZE), |client| client.send(SETTINGS, 0, 0, [0; 7])),
    case("6.5", "SETTINGS ACK without SETTINGS", Connection(PROTOCOL), |client| client.send(SETTINGS, ACK, 0, [])),
    case("6.5.2", "ENABLE_PUSH of 2", Connection(PROTOCOL), |client| client.send(SETTINGS, 0, 0, setting(2, 2))),
    case("6.5.2", "ENABLE_PUSH of 0 and 1", Served(1), |client| {
        client.send(SETTINGS, 0, 0, [setting(2, 0), setting(2, 1)].concat());
        client.get(1, "/");
    }),
    case("6.5.2", "INITIAL_WINDOW_SIZE of 2^31", Connection(&[FLOW_CONTROL_ERROR, PROTOCOL_ERROR]), |client| {
        client.send(SETTINGS, 0, 0, setting(4, 1 << 31));
    }),
    case("6.5.2", "INITIAL_WINDOW_SIZE of 2^31-1", Served(1), |client| {
        client.send(SETTINGS, 0, 0, setting(4, (1 << 31) - 1));
        client.get(1, "/");
    }),
    case("6.5.2", "MAX_FRAME_SIZE below 2^14", Connection(PROTOCOL), |client| {
        client.send(SETTINGS, 0, 0, setting(5, (1 << 14) - 1));
    }),
    case("6.5.2", "MAX_FRAME_SIZE of 2^24", Connection(PROTOCOL), |client| {
        client.send(SETTINGS, 0, 0, setting(5, 1 << 24));
    }),
    case("6.5.2", "MAX_FRAME_SIZE of 2^24-1", Served(1), |client| {
        client.send(SETTINGS, 0, 0, setting(5, (1 << 24) - 1));
        client.get(1, "/big");
    }),
    case("6.5.2", "MAX_CONCURRENT_STREAMS of 0", Served(1), |client| {
        client.send(SETTINGS, 0, 0, setting(3, 0));
        client.get(1, "/");
    }),
    case("6.5.2", "HEADER_TABLE_SIZE of 0", Served(3), |client| {
        client.send(SETTINGS, 0, 0, setting(1, 0));
        client.get(1, "/");
        wait_for_answer(client, 1);
        client.get(3, "/");
    }),
    case("6.5.2", "HEADER_TABLE_SIZE of 2^32-1", Served(1), |client| {
        client.send(SETTINGS, 0, 0, setting(1, u32::MAX));
        client.get(1, "/");
    }),
    case(
        "6.5.3",
        "the last of two equal settings counts",
        Check(|client| {
            client.until("three bytes", |client| client.responses.get(&1).is_some_and(|answer| answer.body.len() >= 3));
            client.is_alive() && client.responses[&1].body.len() == 3
        }),
        |client| {
            client.sends_window_updates = false;
            client.send(SETTINGS, 0, 0, [setting(4, 1), setting(4, 3)].concat());
            client.get(1, "/big");
        },
    ),
    // 6.6: PUSH_PROMISE
    case("6.6", "PUSH_PROMISE from a client", Connection(PROTOCOL), |client| {
        let payload = [&2_u32.to_be_bytes()[..], &request("GET", "/", &[])].concat();
        client.get(1, "/wait");
        client.send(PUSH_PROMISE, END_HEADERS, 1, payload);
    }),
    case("6.6", "PUSH_PROMISE from a client, on stream 0", Connection(PROTOCOL), |client| {
        let payload = [&2_u32.to_be_bytes()[..], &request("GET", "/", &[])].concat();
        client.send(PUSH_PROMISE, END_HEADERS, 0, payload);
    }),
    // 6.7: PING
    case(
        "6.7",
        "PING is answered",
        Check(|client| {
            client.until("the answer to the PING", |client| client.frames.iter().any(|frame| frame.kind == PING));
            client.frames.iter().any(|frame| (frame.kind, frame.flags, &frame.payload[..]) == (PING, ACK, b"h2test!!"))
        }),
        |client| client.send(PING, 0, 0, b"h2test!!"),
    ),
    case("6.7", "an unexpected PING ACK is ignored", Served(1), |client| {
        client.send(PING, ACK, 0, [7; 8]);
        client.get(1, "/");
    }),
    case("6.7", "PING on a stream", Connection(PROTOCOL), |client| client.send(PING, 0, 1, [0; 8])),
    case("6.7", "PING of 6 bytes", Connection(SIZE), |client| client.send(PING, 0, 0, [0; 6])),
    case("6.7", "PING of 9 bytes", Connection(SIZE), |client| client.send(PING, 0, 0, [0; 9])),
    // 6.8: GOAWAY
    case("6.8", "GOAWAY on a stream", Connection(PROTOCOL), |client| client.send(GOAWAY, 0, 1, [0; 8])),
    case("6.8", "GOAWAY of 7 bytes", Connection(&[FRAME_SIZE_ERROR, PROTOCOL_ERROR]), |client| {
        client.send(GOAWAY, 0, 0, [0; 7]);
    }),
    case(
        "6.8",
        "after GOAWAY open requests are answered, then the connection ends",
        Check(|client| {
            let answer = client.response(1);
            client.until_within(SOON, |client| client.is_closed);
            answer.status == 200 && client.is_closed
        }),
        |client| {
            client.post(1, "/", &[]);
            client.send(GOAWAY, 0, 0, [0; 8]);
            client.data(1, END_STREAM, "x");
        },
    ),
    // 6.9: WINDOW_UPDATE
    case("6.9", "WINDOW_UPDATE of 0 for the connection", Connection(PROTOCOL), |client| client.window(0, 0)),
    case("6.9", "WINDOW_UPDATE of 0 for a stream", Stream(1, PROTOCOL), |client| {
        client.get(1, "/wait");
        client.window(1, 0);
    }),
    case("6.9", "WINDOW_UPDATE of 3 bytes", Connection(SIZE), |client| client.send(WINDOW_UPDATE, 0, 0, [0; 3])),
    case("6.9", "WINDOW_UPDATE of 5 bytes", Connection(SIZE), |client| {
        client.send(WINDOW_UPDATE, 0, 0, [0, 0, 0, 1, 0]);
    }),
    case("6.9", "the reserved bit of WINDOW_UPDATE is ignored", Alive, |client| client.window(0, 1 | 1 << 31)),
    case(
        "6.9.1",
        "a response stays within the stream's window",
        Check(|client| {
            client.until("a byte", |client| client.responses.get(&1).is_some_and(|answer| !answer.body.is_empty()));
            client.is_alive() && client.responses[&1].body.len() == 1
        }),
        |client| {
            client.sends_window_updates = false;
            client.send(SETTINGS, 0, 0, setting(4, 1));
            client.get(1, "/big");
        },
    ),
    case("6.9.1", "a connection's window above 2^31-1", Connection(FLOW), |client| {
        client.window(0, (1 << 31) - 1);
        client.window(0, (1 << 31) - 1);
    }),
    case("6.9.1", "a stream's window above 2^31-1", Stream(1, FLOW), |client| {
        client.get(1, "/wait");
        client.window(1, (1 << 31) - 1);
        client.window(1, (1 << 31) - 1);
    }),
    case("6.9.1", "an upload above the stream's window", Stream(1, FLOW), |client| {
        client.post(1, "/stall", &[]);
        // 32 MB: more than fits into the socket of the origin, which reads nothing.
        for _ in 0..2000 {
            client.data(1, 0, [b'x'; 1 << 14]);
        }
    }),
    case(
        "6.9.2",
        "a response obeys a changed initial window and WINDOW_UPDATE",
        Check(|client| {
            client.until("four bytes", |client| client.responses.get(&1).is_some_and(|answer| answer.body.len() >= 4));
            client.is_alive() && client.responses[&1].body.len() == 4
        }),
        |client| {
            client.sends_window_updates = false;
            client.send(SETTINGS, 0, 0, setting(4, 0));
            client.get(1, "/big");
            client.send(SETTINGS, 0, 0, setting(4, 3));
            client.window(1, 1);
        },
    ),
    case(
        "6.9.2",
        "a response obeys a negative window",
        Check(|client| {
            let length = |client: &Client| client.responses.get(&1).map_or(0, |answer| answer.body.len());
            client.until("five bytes", |client| length(client) >= 5);
            client.send(SETTINGS, 0, 0, setting(4, 2));
            // Five bytes are sent, so the new initial window of 2 leaves 2 - 5 = -3. After 3 more the window is 0, and
            // one more allows one byte.
            client.window(1, 3);
            let is_silent = client.is_alive() && length(client) == 5;
            client.window(1, 1);
            client.until("the sixth byte", |client| length(client) >= 6);
            is_silent && client.is_alive() && length(client) == 6
        }),
        |client| {
            client.sends_window_updates = false;
            client.send(SETTINGS, 0, 0, setting(4, 5));
            client.get(1, "/big");
        },
    ),
    case("6.9.2", "a changed initial window makes a stream's window too large", Connection(FLOW), |client| {
        client.get(1, "/wait");
        client.window(1, (1 << 31) - 1 - 65535);
        client.send(SETTINGS, 0, 0, setting(4, 65536));
    }),
    // 6.10: CONTINUATION
    case("6.10", "one CONTINUATION", Served(1), |client| {
        let block = request("GET", "/", &[]);
        client.send(HEADERS, END_STREAM, 1, &block[..7]);
        client.send(CONTINUATION, END_HEADERS, 1, &block[7..]);
    }),
    case("6.10", "several CONTINUATION frames, some of them empty", Served(1), |client| {
        let block = request("GET", "/", &[]);
        client.send(HEADERS, END_STREAM, 1, []);
        client.send(CONTINUATION, 0, 1, &block[..20]);
        client.send(CONTINUATION, 0, 1, []);
        client.send(CONTINUATION, END_HEADERS, 1, &block[20..]);
    }),
    case("6.10", "DATA within a header block", Connection(PROTOCOL), |client| {
        client.send(HEADERS, 0, 1, request("POST", "/", &[]));
        client.data(1, END_STREAM, "x");
    }),
    case("6.10", "CONTINUATION on stream 0", Connection(PROTOCOL), |client| {
        client.send(HEADERS, END_STREAM, 1, request("GET", "/", &[]));
        client.send(CONTINUATION, END_HEADERS, 0, []);
    }),
    case("6.10", "CONTINUATION on another stream", Connection(PROTOCOL), |client| {
        client.send(HEADERS, END_STREAM, 1, request("GET", "/", &[]));
        client.send(CONTINUATION, END_HEADERS, 3, []);
    }),
    case("6.10", "CONTINUATION after HEADERS with END_HEADERS", Connection(PROTOCOL), |client| {
        client.post(1, "/wait", &[]);
        client.send(CONTINUATION, END_HEADERS, 1, block(&[("x", "y")]));
    }),
    case("6.10", "CONTINUATION after CONTINUATION with END_HEADERS", Connection(PROTOCOL), |client| {
        client.send(HEADERS, 0, 1, request("POST", "/wait", &[]));
        client.send(CONTINUATION, END_HEADERS, 1, []);
        client.send(CONTINUATION, END_HEADERS, 1, block(&[("x", "y")]));
    }),
    case("6.10", "CONTINUATION after DATA", Connection(PROTOCOL), |client| {
        client.post(1, "/wait", &[]);
        client.data(1, 0, "x");
        client.send(CONTINUATION, END_HEADERS, 1, block(&[("x", "y")]));
    }),
    // 7: error codes
    case(
        "7",
        "GOAWAY with an unknown code",
        Check(|client| {
            client.until_within(SOON, |client| client.is_closed);
            client.is_closed
        }),
        |client| client.send(GOAWAY, 0, 0, [&[0; 4][..], &[0xff; 4]].concat()),
    ),
    // 8.1: messages
    case("8.1", "trailers without END_STREAM", Broken(1), |client| {
        client.post(1, "/count", &[]);
        client.send(HEADERS, END_HEADERS, 1, block(&[("x", "y")]));
    }),
    case("8.1", "trailers", Served(1), |client| {
        client.post(1, "/", &[]);
        client.data(1, 0, "x");
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&[("x-sum", "y")]));
    }),
    case("8.1", "trailers without a body", Served(1), |client| {
        client.post(1, "/", &[]);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&[("x-sum", "y")]));
    }),
    case("8.1", "trailers with a pseudo-header", Broken(1), |client| {
        client.post(1, "/count", &[]);
        client.data(1, 0, "x");
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&[(":method", "GET")]));
    }),
    case("8.1", "trailers with a pseudo-header of the static table", Broken(1), |client| {
        client.post(1, "/count", &[]);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, [METHOD_GET]);
    }),
    case("8.1", "trailers with a connection-specific field", Broken(1), |client| {
        client.post(1, "/count", &[]);
        client.data(1, 0, "x");
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&[("transfer-encoding", "chunked")]));
    }),
    case("8.1", "DATA after trailers", Stream(1, LATE), |client| {
        client.post(1, "/wait", &[]);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&[("x-sum", "y")]));
        client.data(1, END_STREAM, "x");
    }),
    case("8.1", "a GET that ends with an empty DATA frame", Served(1), |client| {
        client.send(HEADERS, END_HEADERS, 1, request("GET", "/", &[]));
        client.data(1, END_STREAM, "");
    }),
    case("8.1", "a GET with a body", Served(1), |client| {
        client.send(HEADERS, END_HEADERS, 1, request("GET", "/", &[]));
        client.data(1, END_STREAM, "x");
    }),
    case("8.1", "a GET with a body of known length", Served(1), |client| {
        client.send(HEADERS, END_HEADERS, 1, request("GET", "/", &[("content-length", "1")]));
        client.data(1, END_STREAM, "x");
    }),
    case("8.1", "a response begins with its status", Served(1), |client| client.get(1, "/")),
    case(
        "8.1",
        "a response to HEAD has no body",
        Check(|client| {
            let answer = client.response(1);
            answer.status == 200 && answer.body.is_empty() && answer.is_complete && client.is_alive()
        }),
        |client| client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("HEAD", "/", &[])),
    ),
    // 8.1.1: malformed messages
    case("8.1.1", "content-length above the body", Broken(1), |client| {
        client.post(1, "/count", &[("content-length", "2")]);
        client.data(1, END_STREAM, "x");
    }),
    case("8.1.1", "content-length above the body, in two pieces", Broken(1), |client| {
        client.post(1, "/count", &[("content-length", "4")]);
        client.data(1, 0, "x");
        client.data(1, END_STREAM, "x");
    }),
    case("8.1.1", "content-length below the body", Broken(1), |client| {
        client.post(1, "/count", &[("content-length", "1")]);
        client.data(1, END_STREAM, "xx");
    }),
    case("8.1.1", "content-length below the body, in two pieces", Broken(1), |client| {
        client.post(1, "/count", &[("content-length", "2")]);
        client.data(1, 0, "xx");
        client.data(1, END_STREAM, "x");
    }),
    case("8.1.1", "content-length without a body", Malformed(1), |client| get_with(client, &[("content-length", "1")])),
    case("8.1.1", "content-length above the body, then trailers", Broken(1), |client| {
        client.post(1, "/count", &[("content-length", "2")]);
        client.data(1, 0, "x");
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block(&[("x-sum", "y")]));
    }),
    case("8.1.1", "two different content-length fields", Malformed(1), |client| {
        client.post(1, "/", &[("content-length", "1"), ("content-length", "2")]);
        client.data(1, END_STREAM, "x");
    }),
    case("8.1.1", "content-length of \"+1\"", Malformed(1), |client| {
        client.post(1, "/", &[("content-length", "+1")]);
        client.data(1, END_STREAM, "x");
    }),
    case("8.1.1", "content-length of 2^64", Malformed(1), |client| {
        client.post(1, "/", &[("content-length", "18446744073709551616")]);
        client.data(1, END_STREAM, "x");
    }),
    case("8.1.1", "a list in content-length", Malformed(1), |client| {
        client.post(1, "/", &[("content-length", "1, 1")]);
        client.data(1, END_STREAM, "x");
    }),
    case("8.1.1", "content-length of 0 without a body", Served(1), |client| {
        get_with(client, &[("content-length", "0")]);
    }),
    case("8.1.1", "a correct content-length", Served(1), |client| {
        client.post(1, "/", &[("content-length", "3")]);
        client.data(1, 0, "ab");
        client.data(1, 0, "");
        client.data(1, END_STREAM, "c");
    }),
    // 8.2: fields
    case("8.2.1", "an upper-case name", Malformed(1), |client| get_with(client, &[("X-Test", "ok")])),
    case("8.2.1", "an empty name", Malformed(1), |client| get_with(client, &[("", "ok")])),
    case("8.2.1", "a name with a colon", Malformed(1), |client| get_with(client, &[("x:y", "ok")])),
    case("8.2.1", "a name with a space", Malformed(1), |client| get_with(client, &[("x y", "ok")])),
    case("8.2.1", "a name with CR LF", Malformed(1), |client| get_with(client, &[("x\r\nhost", "ok")])),
    case("8.2.1", "a name with NUL", Malformed(1), |client| get_with(client, &[("x\0", "ok")])),
    case("8.2.1", "a name with DEL", Malformed(1), |client| get_with(client, &[("x\x7f", "ok")])),
    case("8.2.1", "a name with a non-ASCII character", Malformed(1), |client| get_with(client, &[("x\u{e4}", "ok")])),
    case("8.2.1", "a value with CR LF", Malformed(1), |client| get_with(client, &[("x", "a\r\nhost: b")])),
    case("8.2.1", "a value with CR", Malformed(1), |client| get_with(client, &[("x", "a\rb")])),
    case("8.2.1", "a value with LF", Malformed(1), |client| get_with(client, &[("x", "a\nb")])),
    case("8.2.1", "a value with NUL", Malformed(1), |client| get_with(client, &[("x", "a\0b")])),
    case("8.2.1", "a value with a leading space", Malformed(1), |client| get_with(client, &[("x", " a")])),
    case("8.2.1", "a value with a trailing space", Malformed(1), |client| get_with(client, &[("x", "a ")])),
    case("8.2.1", "a value with a leading tab", Malformed(1), |client| get_with(client, &[("x", "\ta")])),
    case("8.2.1", "an empty value, and values with an inner space or tab", Served(1), |client| {
        get_with(client, &[("x", ""), ("y", "a b"), ("z", "a\tb")]);
    }),
    case("8.2.1", "a path with CR LF", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "/ HTTP/1.1\r\nx: y", &[]));
    }),
    case("8.2.1", "a method with CR LF", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET / HTTP/1.1\r\nx:", "/", &[]));
    }),
    case("8.2.2", "connection", Malformed(1), |client| get_with(client, &[("connection", "keep-alive")])),
    case("8.2.2", "proxy-connection", Malformed(1), |client| get_with(client, &[("proxy-connection", "keep-alive")])),
    case("8.2.2", "keep-alive", Malformed(1), |client| get_with(client, &[("keep-alive", "timeout=5")])),
    case("8.2.2", "transfer-encoding", Malformed(1), |client| get_with(client, &[("transfer-encoding", "chunked")])),
    case("8.2.2", "upgrade", Malformed(1), |client| get_with(client, &[("upgrade", "websocket")])),
    case("8.2.2", "te with more than trailers", Malformed(1), |client| {
        get_with(client, &[("te", "trailers, deflate")]);
    }),
    case("8.2.2", "te with trailers only", Served(1), |client| get_with(client, &[("te", "trailers")])),
    case(
        "8.2.3",
        "several cookie fields become one",
        Check(|client| {
            let answer = client.response(1);
            answer.status == 200 && answer.text().contains("cookie: a=1; b=2; c=3\r\n")
        }),
        |client| {
            let cookies = [("cookie", "a=1"), ("x", "y"), ("cookie", "b=2"), ("cookie", "c=3")];
            client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "/head", &cookies));
        },
    ),
    // 8.3: pseudo-header fields
    case("8.3", "an unknown pseudo-header", Malformed(1), |client| get_with(client, &[(":test", "ok")])),
    case("8.3", ":status in a request", Malformed(1), |client| get_with(client, &[(":status", "200")])),
    case("8.3", ":status in a request, as first field", Malformed(1), |client| {
        send_fields(
            client,
            &[(":status", "200"), (":method", "GET"), (":scheme", "http"), (":path", "/"), (":authority", "a")],
        );
    }),
    case("8.3", "a pseudo-header after a normal field", Malformed(1), |client| {
        send_fields(
            client,
            &[(":method", "GET"), (":scheme", "http"), (":authority", "a"), ("x", "y"), (":path", "/")],
        );
    }),
    case("8.3.1", "an empty path", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "", &[]));
    }),
    case("8.3.1", "a path without a leading slash", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "x", &[]));
    }),
    case("8.3.1", "a URL as path", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "http://b.example/", &[]));
    }),
    case("8.3.1", "a path with only a query", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "?x", &[]));
    }),
    case("8.3.1", "a path with a space", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "/ HTTP/1.1", &[]));
    }),
    case("8.3.1", "GET with the path *", Malformed(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", "*", &[]));
    }),
    case("8.3.1", "OPTIONS with the path *", Served(1), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("OPTIONS", "*", &[]));
    }),
    case("8.3.1", "no method", Malformed(1), |client| {
        send_fields(client, &[(":scheme", "http"), (":authority", "a.example"), (":path", "/")]);
    }),
    case("8.3.1", "no scheme", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":authority", "a.example"), (":path", "/")]);
    }),
    case("8.3.1", "no path", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "http"), (":authority", "a.example")]);
    }),
    case("8.3.1", "two methods", Malformed(1), |client| {
        send_fields(
            client,
            &[(":method", "GET"), (":method", "POST"), (":scheme", "http"), (":authority", "a"), (":path", "/")],
        );
    }),
    case("8.3.1", "two schemes", Malformed(1), |client| {
        send_fields(
            client,
            &[(":method", "GET"), (":scheme", "http"), (":scheme", "http"), (":authority", "a"), (":path", "/")],
        );
    }),
    case("8.3.1", "two paths", Malformed(1), |client| {
        send_fields(
            client,
            &[(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/"), (":path", "/")],
        );
    }),
    case("8.3.1", "two authorities", Malformed(1), |client| {
        send_fields(
            client,
            &[(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":authority", "b"), (":path", "/")],
        );
    }),
    case("8.3.1", "a scheme with a space", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "ht tp"), (":authority", "a"), (":path", "/")]);
    }),
    case("8.3.1", "a scheme that contains a whole request", Malformed(1), |client| {
        let scheme = "http://b.example/ HTTP/1.1\r\nhost: b\r\n\r\n";
        send_fields(client, &[(":method", "GET"), (":scheme", scheme), (":authority", "a"), (":path", "/")]);
    }),
    case("8.3.1", "the scheme ftp", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "ftp"), (":authority", "a.example"), (":path", "/")]);
    }),
    case("8.3.1", "host instead of :authority", Served(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "http"), (":path", "/"), ("host", "a.example")]);
    }),
    case("8.3.1", "host equal to :authority", Served(1), |client| get_with(client, &[("host", "a.example")])),
    case("8.3.1", "host different from :authority", Malformed(1), |client| get_with(client, &[("host", "b.example")])),
    case("8.3.1", "two host fields", Malformed(1), |client| {
        get_with(client, &[("host", "a.example"), ("host", "a.example")]);
    }),
    case("8.3.1", "neither host nor :authority", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "http"), (":path", "/")]);
    }),
    case("8.3.1", "an empty :authority", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "http"), (":authority", ""), (":path", "/")]);
    }),
    case("8.3.1", ":authority with a user name", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "http"), (":authority", "me@a.example"), (":path", "/")]);
    }),
    case("8.3.1", ":authority with a path", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "http"), (":authority", "a.example/x"), (":path", "/")]);
    }),
    case("8.3.1", ":authority with CR LF", Malformed(1), |client| {
        send_fields(client, &[(":method", "GET"), (":scheme", "http"), (":authority", "a\r\nx: y"), (":path", "/")]);
    }),
    // 8.5: CONNECT, and TRACE
    case("8.5", "CONNECT is not supported", Status(1, 405), |client| {
        send_fields(client, &[(":method", "CONNECT"), (":authority", "a.example:443")]);
    }),
    case("8.5", "CONNECT with a path", Malformed(1), |client| {
        send_fields(
            client,
            &[(":method", "CONNECT"), (":scheme", "http"), (":path", "/"), (":authority", "a.example:443")],
        );
    }),
    case("8.5", "CONNECT without :authority", Stream(1, PROTOCOL), |client| {
        send_fields(client, &[(":method", "CONNECT")]);
    }),
    case("8.5", "extended CONNECT, which the server has not offered", Malformed(1), |client| {
        send_fields(
            client,
            &[
                (":method", "CONNECT"),
                (":protocol", "websocket"),
                (":scheme", "http"),
                (":path", "/"),
                (":authority", "a"),
            ],
        );
    }),
    case("8.5", "TRACE is not supported", Status(1, 405), |client| {
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("TRACE", "/", &[]));
    }),
    // 10.5: limits
    case("10.5.1", "a too large header list", Status(1, 431), |client| {
        let value = "x".repeat(12 * 1024);
        let block = request("GET", "/", &[("a", &value), ("b", &value), ("c", &value)]);
        client.send(HEADERS, END_STREAM, 1, &block[..16000]);
        client.send(CONTINUATION, 0, 1, &block[16000..32000]);
        client.send(CONTINUATION, END_HEADERS, 1, &block[32000..]);
    }),
    case("10.5.1", "too many headers", Status(1, 431), |client| {
        let fields: Vec<_> = (0..120).map(|_| ("x", "y")).collect();
        get_with(client, &fields);
    }),
    case("10.5.1", "a too long path", Status(1, 414), |client| {
        let path = format!("/{}", "x".repeat(9000));
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, request("GET", &path, &[]));
    }),
    // RFC 7541: HPACK
    case("hpack 2.3.3", "an index beyond both tables", Connection(HPACK), |client| get_with_block(client, &[0xc6])),
    case("hpack 2.3.3", "a name with an index beyond both tables", Connection(HPACK), |client| {
        get_with_block(client, &[0x7f, 0x21, 1, b'x']);
    }),
    case("hpack 2.3.3", "all 61 entries of the static table", Alive, |client| {
        let block: Vec<u8> = (1..=61).map(|index| 0x80 | index).collect();
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block);
    }),
    case("hpack 4.2", "a table size update at the end of a header block", Connection(HPACK), |client| {
        get_with_block(client, &[0x20]);
    }),
    case("hpack 4.2", "table size updates at the beginning of a header block", Served(1), |client| {
        let block = [&[0x20, 0x3f, 0x69][..], &request("GET", "/", &[])].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block);
    }),
    case("hpack 5.1", "an endless integer", Connection(HPACK), |client| {
        get_with_block(client, &[[0xff; 12].as_slice(), &[0]].concat());
    }),
    case("hpack 5.1", "a string longer than the header block", Connection(HPACK), |client| {
        get_with_block(client, &[0x10, 0x7f, 0x10]);
    }),
    case("hpack 5.2", "a Huffman string padded with more than 7 bits", Connection(HPACK), |client| {
        get_with_block(client, &[0x10, 1, b'x', 0x82, 0x1f, 0xff]);
    }),
    case("hpack 5.2", "a Huffman string padded with zeros", Connection(HPACK), |client| {
        get_with_block(client, &[0x10, 1, b'x', 0x81, 0x18]);
    }),
    case("hpack 5.2", "a Huffman string that contains the end symbol", Connection(HPACK), |client| {
        get_with_block(client, &[0x10, 1, b'x', 0x84, 0xff, 0xff, 0xff, 0xff]);
    }),
    case("hpack 5.2", "a Huffman string", Served(1), |client| {
        // The letter "a" is 00011, padded with ones.
        get_with_block(client, &[0x10, 1, b'x', 0x81, 0x1f]);
    }),
    case("hpack 6.1", "an index of 0", Connection(HPACK), |client| get_with_block(client, &[0x80])),
    case("hpack 6.2", "literals of all three kinds", Served(1), |client| {
        get_with_block(client, &[0x40, 1, b'x', 1, b'a', 0x00, 1, b'y', 1, b'b', 0x10, 1, b'z', 1, b'c', 0xbe]);
    }),
    case("hpack 6.3", "a table size above the allowed maximum", Connection(HPACK), |client| {
        let block = [&[0x3f, 0xe2, 0x1f][..], &request("GET", "/", &[])].concat();
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block);
    }),
    case("hpack 4.4", "a field larger than the table empties the table", Served(3), |client| {
        let mut block = vec![0x3f, 0x01, METHOD_GET, SCHEME_HTTP, PATH_ROOT];
        block.extend(authority_indexed());
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, block);
        wait_for_answer(client, 1);
        client.get(3, "/");
    }),
];
