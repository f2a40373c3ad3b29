//! An HTTP server on loopback for tests. Its replies can be deliberately wrong or cut short.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};

/// `answer` gets the head of each request in lower case. It returns the status, and the headers with the body.
pub fn serve(mut answer: impl FnMut(&str) -> (u16, &'static str) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head: String = BufReader::new(&stream)
                .lines()
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty())
                .collect();
            let (status, rest) = answer(&head.to_lowercase());
            stream
                .write_all(format!("HTTP/1.1 {status} -\r\nconnection: close\r\n{rest}").as_bytes())
                .unwrap();
        }
    });
    address
}
