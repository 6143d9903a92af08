//! One client's bytes in and out. Its commands run in order, and replies wait here while it is still sending: many
//! clients read nothing before their whole pipeline has left.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::LOGIN;
use super::resp::Parser;
use super::session::Session;

const READ_BYTES: usize = 16 << 10;
/// How long a client that is closed has to take its last replies.
const LAST_WORDS: Duration = Duration::from_secs(10);

pub(super) trait Stream: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> Stream for S {}

pub(super) async fn serve(stream: Pin<Box<dyn Stream>>, mut session: Session) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (mut parser, mut input, mut unsent) = (Parser::default(), BytesMut::new(), false);
    let mut login_ends = Instant::now() + LOGIN;
    while session.is_open() {
        input.reserve(READ_BYTES);
        unsent |= !session.output.is_empty();
        let is_in = session.is_in();
        if is_in {
            // `RESET` makes a stranger of it again.
            login_ends = Instant::now() + LOGIN;
        }
        tokio::select! {
            biased;
            () = sleep_until(login_ends), if !is_in => break,
            sent = poll_fn(|context| send(context, &mut writer, &mut session.output)), if unsent => {
                sent?;
                unsent = false;
            }
            read = reader.read_buf(&mut input) => match read? {
                0 => break,
                _ => session.take(&mut parser, &mut input).await,
            },
            event = session.subscriptions.next() => session.announce(event),
        }
    }
    let last_words = async {
        writer.write_all(&session.output).await?;
        writer.shutdown().await
    };
    timeout(LAST_WORDS, last_words).await?
}

/// Writes all of `output`, and may be left off at any time.
fn send(
    context: &mut Context<'_>,
    writer: &mut (impl AsyncWrite + Unpin),
    output: &mut BytesMut,
) -> Poll<io::Result<()>> {
    while !output.is_empty() {
        match ready!(Pin::new(&mut *writer).poll_write(context, output))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => output.advance(written),
        }
    }
    // The room of a large reply is not kept.
    *output = BytesMut::new();
    Pin::new(writer).poll_flush(context)
}
