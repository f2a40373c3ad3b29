//! Requests from one member to another, mostly from a follower to the leader. The store doesn't interpret their content.
//!
//! If the connection breaks after a request was sent, its outcome is reported as unknown. A request that was never sent is
//! reported as not sent, because the caller can safely retry it.
//!
//! Both ends read while they write. Otherwise they would deadlock as soon as both have more to send than the sockets hold.

use super::connection::{Channel, Connection, FRAME_BYTES_MAX, Frames, put_frame};
use super::{Local, Remote};
use crate::request::{Question, Reply, Request, RequestError};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::sync::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Most unanswered requests to one member. Further requests are refused.
pub const REQUESTS_MAX: usize = 4096;

/// Largest request or answer, leaving room in the frame for the id and a flag. A larger frame would end the connection, and so
/// fail all other requests.
const BODY_BYTES_MAX: usize = FRAME_BYTES_MAX - 9;

/// Frames are added to one write until it has this many bytes.
const WRITE_BYTES: usize = 256 << 10;

type Asker = oneshot::Sender<Result<Bytes, RequestError>>;

/// Sends requests to another member and hands out the answers.
pub async fn ask(remote: Remote, mut questions: mpsc::Receiver<Question>) {
    while let Some(first) = questions.recv().await {
        match remote.connect(Channel::Requests).await {
            Ok(connection) => converse(connection, first, &mut questions).await,
            Err(_) => {
                first.fail(RequestError::NotSent);
                while let Ok(question) = questions.try_recv() {
                    question.fail(RequestError::NotSent);
                }
            }
        }
    }
}

/// Uses a connection until it breaks.
async fn converse(connection: Connection, first: Question, questions: &mut mpsc::Receiver<Question>) {
    let (reader, writer) = tokio::io::split(connection);
    let waiting = Waiting { askers: Mutex::default(), places: Semaphore::new(REQUESTS_MAX) };
    // Ignore the error. The next request reconnects, and so finds out whether the other member is still reachable.
    let _: io::Result<()> = tokio::select! {
        ended = send_questions(writer, first, questions, &waiting) => ended,
        ended = receive_answers(reader, &waiting) => ended,
    };
    for (_, asker) in waiting.askers().drain() {
        let _ = asker.send(Err(RequestError::Unknown));
    }
}

/// Requests that were sent on one connection and have no answer yet.
struct Waiting {
    askers: Mutex<HashMap<u64, Asker>>,
    places: Semaphore,
}

impl Waiting {
    fn askers(&self) -> MutexGuard<'_, HashMap<u64, Asker>> {
        self.askers.lock().expect("no holder of the askers panics")
    }
}

async fn send_questions(
    mut writer: impl AsyncWrite + Unpin,
    first: Question,
    questions: &mut mpsc::Receiver<Question>,
    waiting: &Waiting,
) -> io::Result<()> {
    let (mut last, mut buffer, mut next) = (0u64, BytesMut::new(), Some(first));
    while let Some(question) = next {
        if question.answer.is_closed() || question.body.len() > BODY_BYTES_MAX {
            // Drop a request whose client has given up, so that the write cannot take effect much later.
            question.fail(RequestError::NotSent);
        } else {
            waiting.places.acquire().await.expect("the semaphore is never closed").forget();
            let Question { body, answer } = question;
            last += 1;
            put_frame(&mut buffer, |buffer| {
                buffer.put_u64(last);
                buffer.put_slice(&body);
            });
            waiting.askers().insert(last, answer);
        }
        if questions.is_empty() || buffer.len() >= WRITE_BYTES || waiting.places.available_permits() == 0 {
            write(&mut writer, &mut buffer).await?;
        }
        next = questions.recv().await;
    }
    Ok(())
}

async fn receive_answers(reader: impl AsyncRead + Unpin, waiting: &Waiting) -> io::Result<()> {
    let mut frames = Frames::new(reader);
    loop {
        let mut frame = frames.next().await?;
        if frame.len() < 9 {
            return Err(ErrorKind::InvalidData.into());
        }
        let (id, answered) = (frame.get_u64(), frame.get_u8() == 1);
        if let Some(asker) = waiting.askers().remove(&id) {
            waiting.places.add_permits(1);
            let _ = asker.send(if answered { Ok(frame) } else { Err(RequestError::Unknown) });
        }
    }
}

/// Hands another member's requests to the state machine, and returns its answers in whatever order they come.
pub async fn answer(local: &Local, from: u64, connection: Connection) -> io::Result<()> {
    serve(connection, |body, reply| local.state_machine.request(Request { from, body, reply })).await
}

async fn serve(connection: Connection, take: impl Fn(Bytes, Reply)) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(connection);
    let (sender, answers) = mpsc::channel(REQUESTS_MAX);
    let places = Semaphore::new(REQUESTS_MAX);
    let receive = async {
        let mut frames = Frames::new(reader);
        loop {
            places.acquire().await.expect("the semaphore is never closed").forget();
            let mut frame = frames.next().await?;
            if frame.len() < 8 {
                return Err(ErrorKind::InvalidData.into());
            }
            let reply = Reply::over(sender.clone(), frame.get_u64());
            take(frame, reply);
        }
    };
    tokio::select! {
        ended = receive => ended,
        ended = send_answers(writer, answers, &places) => ended,
    }
}

async fn send_answers(
    mut writer: impl AsyncWrite + Unpin,
    mut answers: mpsc::Receiver<(u64, Option<Bytes>)>,
    places: &Semaphore,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    while let Some((id, answer)) = answers.recv().await {
        places.add_permits(1);
        // Keep `answer` alive until the write is done. The state machine counts a large answer's memory only until the answer is dropped.
        let answer = answer.filter(|answer| answer.len() <= BODY_BYTES_MAX);
        put_frame(&mut buffer, |buffer| {
            buffer.put_u64(id);
            buffer.put_u8(u8::from(answer.is_some()));
            buffer.put_slice(answer.as_deref().unwrap_or_default());
        });
        if answers.is_empty() || buffer.len() >= WRITE_BYTES {
            write(&mut writer, &mut buffer).await?;
        }
    }
    Ok(())
}

/// Writes the buffer, and frees it if a large frame has made it grow.
async fn write(writer: &mut (impl AsyncWrite + Unpin), buffer: &mut BytesMut) -> io::Result<()> {
    let has_grown = buffer.len() > 2 * WRITE_BYTES;
    writer.write_all_buf(buffer).await?;
    if has_grown {
        *buffer = BytesMut::new();
    }
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Bytes that the connection holds in each direction.
    const SOCKET_BYTES: usize = 4 << 10;

    /// Sends the bodies over one connection to a member that answers with `answer`. A body with the flag `false` is abandoned by
    /// its sender.
    async fn exchange(
        bodies: Vec<(Bytes, bool)>,
        answer: impl Fn(Bytes) -> Bytes,
    ) -> Vec<Result<Bytes, RequestError>> {
        let (sender, mut questions) = mpsc::channel(bodies.len());
        let mut askers = Vec::new();
        for (body, is_awaited) in bodies {
            let (answer, answered) = oneshot::channel();
            assert!(sender.try_send(Question { body, answer }).is_ok());
            askers.extend(is_awaited.then_some(answered));
        }
        let (here, there) = tokio::io::duplex(SOCKET_BYTES);
        let first = questions.recv().await.unwrap();
        let answered = async {
            let mut answers = Vec::new();
            for asker in askers {
                answers.push(asker.await.unwrap());
            }
            answers
        };
        tokio::select! {
            answers = answered => answers,
            () = converse(Box::new(here), first, &mut questions) => panic!("the connection broke"),
            ended = serve(Box::new(there), |body, reply| reply.send(answer(body))) => panic!("{ended:?}"),
            () = tokio::time::sleep(Duration::from_secs(120)) => panic!("both ends wait"),
        }
    }

    #[tokio::test]
    async fn large_requests_and_large_answers_pass_each_other() {
        let body = |number| Bytes::from(vec![number; WRITE_BYTES]);
        let answers = exchange((0..80).map(|number| (body(number), true)).collect(), |body| body).await;
        assert!(answers.into_iter().eq((0..80).map(|number| Ok(body(number)))));
    }

    #[tokio::test]
    async fn more_requests_than_places_are_all_answered() {
        let body = |number: usize| Bytes::from(number.to_string());
        let numbers = 0..3 * REQUESTS_MAX;
        let answers =
            exchange(numbers.clone().map(|number| (body(number), true)).collect(), |body| body).await;
        assert!(answers.into_iter().eq(numbers.map(|number| Ok(body(number)))));
    }

    #[tokio::test]
    async fn abandoned_and_oversized_messages_are_not_sent_and_end_no_other() {
        let oversized = Bytes::from(vec![0; BODY_BYTES_MAX + 1]);
        let bodies = [
            ("abandoned".into(), false),
            (oversized.clone(), true),
            ("grow".into(), true),
            ("x".into(), true),
        ];
        let answers = exchange(bodies.into(), |body| {
            assert_ne!(body, "abandoned");
            if body == "grow" { oversized.clone() } else { body }
        });
        assert_eq!(answers.await, [Err(RequestError::NotSent), Err(RequestError::Unknown), Ok("x".into())]);
    }
}
