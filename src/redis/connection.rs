//! One connection's I/O loop. Commands run in order, and replies are buffered while the client is still sending, because many
//! clients read nothing until they have sent their whole pipeline.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::LOGIN;
use super::connection_limit::Place;
use super::resp::Parser;
use super::session::Session;

const READ_BYTES: usize = 16 << 10;
/// How long a client has to read one batch of replies before the next batch is produced.
const READER_PAUSE: Duration = Duration::from_millis(50);
/// How long a closing connection waits for the client to read its last replies.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) trait Stream: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> Stream for S {}

pub(super) async fn serve(
    stream: Pin<Box<dyn Stream>>,
    mut session: Session,
    mut place: Place,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (mut parser, mut input, mut unsent) = (Parser::default(), BytesMut::new(), false);
    let (mut login_ends, mut has_more) = (Instant::now() + LOGIN, false);
    while session.is_open() {
        input.reserve(READ_BYTES);
        unsent |= !session.output.is_empty();
        let is_in = session.is_in();
        if is_in && !place.log_in() {
            session.output.extend_from_slice(b"-ERR max number of clients reached\r\n");
            break;
        }

        tokio::select! {
            biased;
            () = sleep_until(login_ends), if !is_in => break,
            sent = poll_fn(|context| send(context, &mut writer, &mut session.output)), if unsent => {
                sent?;
                unsent = false;
            }
            () = sleep(if unsent { READER_PAUSE } else { Duration::ZERO }), if has_more => {
                has_more = session.take(&mut parser, &mut input).await;
            }
            read = reader.read_buf(&mut input), if !has_more => match read? {
                0 => break,
                _ => has_more = session.take(&mut parser, &mut input).await,
            },
            event = session.subscriptions.next() => session.announce(event),
        }
        if is_in {
            // `RESET` logs the client out, and the login timeout then applies again.
            login_ends = Instant::now() + LOGIN;
        }
    }
    let close = async {
        writer.write_all(&session.output).await?;
        writer.shutdown().await
    };
    timeout(CLOSE_TIMEOUT, close).await?
}

/// Writes all of `output`. Cancel safe.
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
    // Free the buffer, which a large reply may have grown.
    *output = BytesMut::new();
    Pin::new(writer).poll_flush(context)
}
