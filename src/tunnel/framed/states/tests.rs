//! Runs both state machines against each other in every order of events, with an application that may close at any time.

use std::collections::{HashSet, VecDeque};

use super::*;

/// Number of requests on the connection. The third shows that the second leaves a clean state.
const REQUESTS: u8 = 3;

/// Length of each request and of each response. A byte travels alone, so two bytes allow events inside a message.
const LENGTH: u8 = 2;

/// The value of a byte that the application writes after the end of its response. Other bytes have their request's number.
const SURPLUS: u8 = 0;

/// How a connection of the application has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Ending {
    Fin,
    Reset,
}

/// A connection to the application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct App {
    /// The request to which the application responds, and how many bytes of the response it has written.
    response: Option<(u8, u8)>,
    /// Bytes that the backend has not read.
    output: VecDeque<u8>,
    has_surplus: bool,
    /// Whether the balancer has seen `Connection: close` in a response from this connection.
    is_last: bool,
    ending: Option<Ending>,
}

/// The balancer, the backend, the application and the frames between them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    balancer: BalancerEnd,
    backend: BackendEnd,
    app: Option<App>,
    /// The frames in flight, each with its byte if it is `Data`.
    upload: VecDeque<(Frame, u8)>,
    download: VecDeque<(Frame, u8)>,
    /// The number of the current request.
    request: u8,
    is_streamed: bool,
    /// How many bytes of the current request the balancer has sent, and the backend has written.
    sent: u8,
    written: u8,
    /// How many bytes of the response the balancer has received.
    received: u8,
    /// How the connection has ended that got the current request.
    ending: Option<Ending>,
    /// Whether the balancer has closed the tunnel connection.
    is_over: bool,
}

impl World {
    /// Returns the worlds after each step that the balancer can take.
    fn balancer_steps(&self) -> Vec<Self> {
        let mut steps = Vec::new();
        let stage = self.balancer.stage;

        if stage == Stage::Idle && self.request < REQUESTS {
            steps.extend([false, true].map(|is_streamed| self.after(|world| world.begin(is_streamed))));
        }

        let waits_for_receipt = self.is_streamed && stage == Stage::Sent;
        if stage != Stage::Idle && self.sent < LENGTH && !waits_for_receipt {
            steps.push(self.after(Self::send_byte));
        }

        if matches!(stage, Stage::Idle | Stage::Sent | Stage::Delivered) && !self.download.is_empty() {
            steps.push(self.after(Self::receive));
        }

        // The response is complete if it has its length, or if it ends with the connection.
        let has_length = self.received == LENGTH;
        if stage != Stage::Idle && self.sent == LENGTH && (has_length || stage == Stage::Closed) {
            steps.push(self.after(|world| world.finish(false)));
            if has_length {
                steps.push(self.after(|world| world.finish(true)));
            }
        }

        if matches!(stage, Stage::Reset | Stage::NotDelivered | Stage::Broken) {
            steps.push(self.after(|world| world.is_over = true));
        }
        steps
    }

    fn begin(&mut self, is_streamed: bool) {
        self.upload.push_back((self.balancer.begin(is_streamed), 0));
        self.request += 1;
        self.is_streamed = is_streamed;
        self.sent = 0;
        self.written = 0;
        self.received = 0;
        self.ending = None;
        self.send_byte();
    }

    fn send_byte(&mut self) {
        self.upload.push_back((Frame::Data, self.request));
        self.sent += 1;
    }

    fn receive(&mut self) {
        let (frame, byte) = self.download.pop_front().unwrap();
        self.balancer.receive(frame);

        match (self.balancer.stage, frame) {
            // The HTTP parser sees the surplus, and closes the connection.
            (Stage::Delivered, Frame::Data) if self.received == LENGTH => self.is_over = true,
            (Stage::Delivered, Frame::Data) => {
                assert_eq!(byte, self.request, "a response has a foreign byte: {self:?}");
                self.balancer.count(1);
                self.received += 1;
            }
            (Stage::Broken, _) => assert_eq!((frame, byte), (Frame::Data, SURPLUS), "{self:?}"),
            _ => {}
        }
    }

    fn finish(&mut self, keeps_alive: bool) {
        self.upload.extend(self.balancer.finish(keeps_alive).map(|frame| (frame, 0)));
        if let Some(app) = &mut self.app {
            app.is_last = !keeps_alive;
        }
    }

    /// Returns the worlds after each step that the backend can take.
    fn backend_steps(&self) -> Vec<Self> {
        if self.backend.local == Local::Connecting {
            let connected = self.after(|world| {
                world.app = Some(App::default());
                world.handle(Event::Connected, 0);
            });
            return vec![connected, self.after(|world| world.handle(Event::ConnectFailed, 0))];
        }

        // A write to a connection that has ended may succeed or fail.
        let mut steps = Vec::new();
        if !self.upload.is_empty() {
            steps.extend([false, true].map(|write_fails| self.after(|world| world.take_frame(write_fails))));
        }

        let is_readable = self.app.as_ref().is_some_and(|app| !app.output.is_empty() || app.ending.is_some());
        if self.backend.reads() && is_readable {
            steps.push(self.after(Self::read));
        }
        steps
    }

    fn take_frame(&mut self, write_fails: bool) {
        match self.upload.pop_front().unwrap() {
            (Frame::Request { received, awaits_receipt }, _) => {
                let is_silent = self.app.as_ref().is_some_and(|app| app.output.is_empty() && app.ending.is_none());
                self.handle(Event::Request { received, awaits_receipt, is_silent }, 0);

                if let Some(app) = &mut self.app {
                    assert!(!app.has_surplus && !app.is_last, "the connection must not be reused: {app:?}");
                    app.response = None;
                }
            }
            (Frame::Close, _) => self.handle(Event::Close, 0),
            (_, byte) if self.backend.writes() => self.write(byte, write_fails),
            _ => {}
        }
    }

    fn write(&mut self, byte: u8, fails: bool) {
        let app = self.app.as_mut().unwrap();
        if fails && app.ending.is_some() {
            let was_reset = app.ending == Some(Ending::Reset);
            return self.handle(Event::WriteFailed { was_reset }, 0);
        }

        let (request, _) = *app.response.get_or_insert((byte, 0));
        assert_eq!(request, byte, "the application gets a byte of another request");
        self.written += u8::from(byte == self.request);
        self.handle(Event::Written, 0);
    }

    fn read(&mut self) {
        let app = self.app.as_mut().unwrap();
        if let Some(byte) = app.output.pop_front() {
            return self.handle(Event::Read(1), byte);
        }

        if app.response.is_some_and(|(request, _)| request == self.request) {
            self.ending = app.ending;
        }
        let was_reported = matches!(self.backend.local, Local::WriteFailed { .. });
        let has_failed = app.ending == Some(Ending::Reset) && !was_reported;
        self.handle(Event::ReadEnded { has_failed }, 0);
    }

    fn handle(&mut self, event: Event, byte: u8) {
        self.download.extend(self.backend.handle(event).into_iter().flatten().map(|frame| (frame, byte)));
        if matches!(self.backend.local, Local::Disconnected | Local::Connecting) {
            self.app = None;
        }
    }

    /// Returns the worlds after each step that the application can take.
    fn app_steps(&self) -> Vec<Self> {
        let Some(app @ App { ending: None, .. }) = &self.app else { return Vec::new() };
        let step = |change: &dyn Fn(&mut App)| self.after(|world| change(world.app.as_mut().unwrap()));

        let mut steps = Vec::from([Ending::Fin, Ending::Reset].map(|ending| step(&|app| app.ending = Some(ending))));
        match app.response {
            Some((request, count @ ..LENGTH)) => steps.push(step(&|app| {
                app.output.push_back(request);
                app.response = Some((request, count + 1));
            })),
            Some(_) if !app.has_surplus => steps.push(step(&|app| {
                app.output.push_back(SURPLUS);
                app.has_surplus = true;
            })),
            _ => {}
        }
        steps
    }

    fn after(&self, step: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        step(&mut next);
        next
    }

    /// Checks that what the balancer believes about its request is true.
    fn check(&self) {
        let is_true = match self.balancer.stage {
            Stage::NotDelivered => self.written == 0,
            Stage::Delivered => self.written > 0,
            Stage::Closed => self.written > 0 && self.ending == Some(Ending::Fin),
            Stage::Reset => self.written > 0 && self.ending == Some(Ending::Reset),
            Stage::Idle | Stage::Sent | Stage::Broken => true,
        };
        assert!(is_true && self.written <= LENGTH, "{self:?}");
    }
}

#[test]
fn no_order_of_events_loses_repeats_or_mixes_a_request() {
    let first = World { app: Some(App::default()), ..World::default() };
    let mut seen = HashSet::from([first.clone()]);
    let mut pending = vec![first];
    let mut last_stages = HashSet::new();

    while let Some(world) = pending.pop() {
        world.check();
        if world.request == REQUESTS {
            last_stages.insert(world.balancer.stage);
        }
        if world.is_over {
            continue;
        }

        // The application may wait for the whole request, so the two nodes must deliver it without the application's help.
        let mut steps = [world.balancer_steps(), world.backend_steps()].concat();
        let is_waiting_for_app = world.written == LENGTH && world.app.is_some();
        assert!(!steps.is_empty() || is_waiting_for_app || world.balancer.stage == Stage::Idle, "deadlock: {world:?}");

        steps.extend(world.app_steps());
        pending.extend(steps.into_iter().filter(|next| seen.insert(next.clone())));
    }

    println!("{} states", seen.len());
    assert_eq!(last_stages.len(), 7, "the last request must reach each stage: {last_stages:?}");
}
