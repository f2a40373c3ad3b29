//! A minimal HTTP/2 client. It sends raw frames, and opens its flow control windows only when a test says so.

use std::collections::{HashMap, VecDeque};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Time limit for receiving a frame.
pub const DEADLINE: Duration = Duration::from_secs(120);

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;
pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;
pub const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SIZE: u16 = 4;

#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

impl Frame {
    pub fn ends(&self, stream: u32) -> bool {
        self.stream == stream
            && (self.kind == RST_STREAM
                || (matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Goaway {
    pub last_stream: u32,
    pub code: u32,
    pub reason: String,
}

impl Goaway {
    fn parse(payload: &[u8]) -> Goaway {
        let number = |at: usize| u32::from_be_bytes(payload[at..at + 4].try_into().expect("four bytes"));
        let reason = String::from_utf8_lossy(&payload[8..]).into_owned();
        Goaway { last_stream: number(0), code: number(4), reason }
    }
}

pub struct Client {
    stream: TcpStream,
    received: Vec<u8>,
    next_stream: u32,
    /// The server's flow-control windows in bytes, by stream id. Id 0 is the connection.
    windows: HashMap<u32, i64>,
    /// The server's initial flow-control window for a new stream, in bytes.
    first_window: i64,
    /// Frames that arrived while the client was waiting to send.
    waiting: VecDeque<Frame>,
    /// The GOAWAY that the server sent before it closed the connection.
    goaway: Option<Goaway>,
}

impl Client {
    pub fn connect(address: SocketAddr) -> Client {
        Client::with_window(address, 65_535)
    }

    /// Connects with this initial receive window for each stream.
    pub fn with_window(address: SocketAddr, window: u32) -> Client {
        let stream = TcpStream::connect(address).expect("the server listens");
        stream.set_read_timeout(Some(DEADLINE)).expect("a deadline");
        stream.set_nodelay(true).expect("frames are sent at once");
        let mut client = Client {
            stream,
            received: Vec::new(),
            next_stream: 1,
            windows: HashMap::from([(0, 65_535)]),
            first_window: 65_535,
            waiting: VecDeque::new(),
            goaway: None,
        };
        client.stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("sent");
        let setting = [&INITIAL_WINDOW_SIZE.to_be_bytes()[..], &window.to_be_bytes()].concat();
        client.send(SETTINGS, 0, 0, &setting);
        // Wait for the server's settings. Its window sizes apply once the client has acknowledged them.
        client.until(|frame| frame.kind == SETTINGS && frame.flags & ACK == 0).expect("settings");
        client
    }

    /// Connects, and waits until our server has enlarged the connection's flow-control window, so that the client can send large
    /// requests.
    pub fn sending(address: SocketAddr) -> Client {
        let mut client = Client::connect(address);
        client.until(|frame| frame.kind == WINDOW_UPDATE && frame.stream == 0).expect("a wide connection");
        client
    }

    pub fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        if let Err(error) = self.try_send(kind, flags, stream, payload) {
            panic!("sending on stream {stream}: {error}; before: {:?}", self.goaway());
        }
    }

    /// Sends a part of a request body, waiting for flow control as needed. Returns false if the server has ended the stream.
    pub fn body(&mut self, stream: u32, bytes: &[u8]) -> bool {
        for piece in bytes.chunks(16 << 10) {
            while [0, stream].iter().any(|of| self.window(*of) < piece.len() as i64) {
                let frame = self.read().expect("the connection goes on");
                let is_end = frame.ends(stream);
                self.waiting.push_back(frame);
                if is_end {
                    return false;
                }
            }
            self.send(DATA, 0, stream, piece);
        }
        true
    }

    /// Bytes that the server accepts now.
    pub fn window(&mut self, stream: u32) -> i64 {
        *self.windows.entry(stream).or_insert(self.first_window)
    }

    pub fn try_send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> std::io::Result<()> {
        if kind == DATA {
            for of in [0, stream] {
                self.window(of);
                self.windows.entry(of).and_modify(|window| *window -= payload.len() as i64);
            }
        }
        self.try_send_bytes(&frame(kind, flags, stream, payload))
    }

    /// Sends frames that are already encoded.
    pub fn try_send_bytes(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Skips stream ids that the test has used directly.
    pub fn skip_streams(&mut self, streams: u32) {
        self.next_stream += 2 * streams;
    }

    /// Opens a stream for a gRPC call, without a message.
    pub fn open(&mut self, path: &str) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.send(HEADERS, END_HEADERS, stream, &request_headers(path));
        stream
    }

    /// Sends one gRPC message on a stream.
    pub fn message(&mut self, stream: u32, message: &impl prost::Message, last: bool) {
        let encoded = message.encode_to_vec();
        let framed = [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded].concat();
        self.send(DATA, if last { END_STREAM } else { 0 }, stream, &framed);
    }

    /// A call with one message.
    pub fn call(&mut self, path: &str, message: &impl prost::Message) -> u32 {
        let stream = self.open(path);
        self.message(stream, message, true);
        stream
    }

    pub fn allow(&mut self, stream: u32, bytes: u32) {
        self.send(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
    }

    /// The next frame; `None` when the server has closed the connection. Settings are acknowledged.
    pub fn next(&mut self) -> Option<Frame> {
        self.waiting.pop_front().or_else(|| self.read())
    }

    fn read(&mut self) -> Option<Frame> {
        let length = self.at_least(9).then(|| {
            u32::from_be_bytes([0, self.received[0], self.received[1], self.received[2]]) as usize
        })?;
        if !self.at_least(9 + length) {
            return None;
        }
        let bytes: Vec<u8> = self.received.drain(..9 + length).collect();
        let stream = u32::from_be_bytes(bytes[5..9].try_into().expect("four bytes"));
        let frame = Frame { kind: bytes[3], flags: bytes[4], stream, payload: bytes[9..].to_vec() };
        if frame.kind == SETTINGS && frame.flags & ACK == 0 {
            for setting in frame.payload.chunks(6).filter(|it| it[..2] == INITIAL_WINDOW_SIZE.to_be_bytes()) {
                self.first_window = u32::from_be_bytes(setting[2..].try_into().expect("four bytes")).into();
            }
            // The server may have closed the connection already. The next read will notice that.
            self.try_send(SETTINGS, ACK, 0, &[]).ok();
        }
        if frame.kind == WINDOW_UPDATE {
            let more = u32::from_be_bytes(frame.payload[..].try_into().expect("four bytes"));
            let window = self.window(frame.stream) + i64::from(more);
            self.windows.insert(frame.stream, window);
        }
        if frame.kind == GOAWAY {
            self.goaway = Some(Goaway::parse(&frame.payload));
        }
        Some(frame)
    }

    /// Returns the first frame that `wanted` accepts, or `None` if the connection ends first.
    pub fn until(&mut self, wanted: impl Fn(&Frame) -> bool) -> Option<Frame> {
        loop {
            let frame = self.next()?;
            if wanted(&frame) {
                return Some(frame);
            }
        }
    }

    /// Reads a response to its end, and opens the flow-control windows as needed. Returns the response's DATA, and whether the
    /// response was complete.
    pub fn read_to_end(&mut self, stream: u32) -> (Vec<u8>, bool) {
        let mut data = Vec::new();
        loop {
            let Some(frame) = self.next() else { return (data, false) };
            if frame.kind == DATA && !frame.payload.is_empty() {
                let bytes = frame.payload.len() as u32;
                self.allow(0, bytes);
                if frame.stream == stream {
                    self.allow(stream, bytes);
                    data.extend_from_slice(&frame.payload);
                }
            }
            if frame.ends(stream) {
                return (data, frame.kind != RST_STREAM);
            }
        }
    }

    /// Reads until the server has closed the connection, and returns its GOAWAY frame if it sent one.
    pub fn goaway(&mut self) -> Option<Goaway> {
        while self.next().is_some() {}
        self.goaway.take()
    }

    fn at_least(&mut self, bytes: usize) -> bool {
        let mut buffer = [0; 16 << 10];
        while self.received.len() < bytes {
            match self.stream.read(&mut buffer) {
                Ok(0) => return false,
                Ok(read) => self.received.extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return false,
                Err(error) => panic!("waiting for a frame: {error}"),
            }
        }
        true
    }
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// The headers of a gRPC request, none of them compressed.
pub fn request_headers(path: &str) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    headers.iter().flat_map(|(name, value)| literal(name, value)).collect()
}

/// Encodes one header as an HPACK literal that the receiver must not add to its table.
pub fn literal(name: &str, value: &str) -> Vec<u8> {
    let text = |text: &str| {
        assert!(text.len() < 127, "lengths of one byte only");
        [&[text.len() as u8], text.as_bytes()].concat()
    };
    [vec![0], text(name), text(value)].concat()
}
