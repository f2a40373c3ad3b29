//! Requests from one member to another, mostly from a follower to the leader. The store doesn't look into them.
//!
//! A request whose connection breaks has an unknown outcome, and is reported that way. One that was never sent is reported as
//! such, because it may be sent again without risk.

use super::connection::{Channel, Connection, Frames, put_frame};
use super::{Local, Remote};
use crate::request::{Question, Reply, Request, RequestError};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

/// Requests to one member without an answer. Further ones are refused.
pub const REQUESTS_MAX: usize = 4096;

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

async fn converse(connection: Connection, first: Question, questions: &mut mpsc::Receiver<Question>) {
    let (reader, mut writer) = tokio::io::split(connection);
    let mut frames = Frames::new(reader);
    let mut waiting = HashMap::new();
    let (mut last, mut buffer, mut arrived) = (0u64, BytesMut::new(), vec![first]);
    loop {
        for Question { body, answer } in arrived.drain(..) {
            last += 1;
            put_frame(&mut buffer, |buffer| {
                buffer.put_u64(last);
                buffer.put_slice(&body);
            });
            waiting.insert(last, answer);
        }
        if !buffer.is_empty()
            && (writer.write_all_buf(&mut buffer).await.is_err() || writer.flush().await.is_err())
        {
            break;
        }
        tokio::select! {
            frame = frames.next() => {
                let Ok(mut frame) = frame else { break };
                if frame.len() < 9 {
                    break;
                }
                let (id, answered) = (frame.get_u64(), frame.get_u8() == 1);
                if let Some(answer) = waiting.remove(&id) {
                    let _ = answer.send(if answered { Ok(frame) } else { Err(RequestError::Unknown) });
                }
            }
            count = questions.recv_many(&mut arrived, 64), if waiting.len() < REQUESTS_MAX => {
                if count == 0 {
                    break;
                }
            }
        }
    }
    for (_, answer) in waiting {
        let _ = answer.send(Err(RequestError::Unknown));
    }
}

/// Hands another member's requests to the state machine, and returns its answers in whatever order they come.
pub async fn answer(local: &Local, from: u64, connection: Connection) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(connection);
    let mut frames = Frames::new(reader);
    let (sender, mut answers) = mpsc::channel::<(u64, Option<Bytes>)>(REQUESTS_MAX);
    let (mut under_way, mut buffer, mut finished) = (0, BytesMut::new(), Vec::new());
    loop {
        tokio::select! {
            frame = frames.next(), if under_way < REQUESTS_MAX => {
                let mut frame = frame?;
                if frame.len() < 8 {
                    return Err(ErrorKind::InvalidData.into());
                }
                under_way += 1;
                let reply = Reply::over(sender.clone(), frame.get_u64());
                local.state_machine.request(Request { from, body: frame, reply });
            }
            count = answers.recv_many(&mut finished, 64) => {
                under_way -= count;
                for (id, answer) in finished.drain(..) {
                    put_frame(&mut buffer, |buffer| {
                        buffer.put_u64(id);
                        buffer.put_u8(u8::from(answer.is_some()));
                        buffer.put_slice(&answer.unwrap_or_default());
                    });
                }
                writer.write_all_buf(&mut buffer).await?;
                writer.flush().await?;
            }
        }
    }
}
