//! One connection's I/O loop. Commands run in order, and replies are buffered while the client is still sending, because many
//! clients read nothing until they have sent their whole pipeline.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::LOGIN_TIMEOUT;
use super::connection_limit::ConnectionPermit;
use super::resp::RespParser;
use super::session::RedisSession;

const SOCKET_READ_BYTES: usize = 16 << 10;
/// An output buffer of up to this size is used again.
const OUTPUT_BUFFER_CAPACITY_KEPT: usize = 1 << 10;
/// How long a client has to read one batch of replies before the next batch is produced.
const UNSENT_REPLIES_DELAY: Duration = Duration::from_millis(50);
/// How long replies are held back while the rest of a pipeline is refused.
const REFUSED_PIPELINE_REPLY_DELAY_MAX: Duration = Duration::from_millis(100);
/// How long a closing connection waits for the client to read its last replies.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a closed connection discards what the client still sends.
const LINGER_AFTER_CLOSE: Duration = Duration::from_secs(2);

pub(super) trait ClientStream: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> ClientStream for S {}

/// Once `cut_off` returns, the connection ends between two commands, without an error that a client could take for a reply.
pub(super) async fn serve_redis_session(
    stream: Pin<Box<dyn ClientStream>>,
    mut session: RedisSession,
    mut permit: ConnectionPermit,
    cut_off: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut cut_off = pin!(cut_off);
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut parser = RespParser::default();
    let mut input = BytesMut::new();
    let mut unsent = false;
    let mut login_ends = Instant::now() + LOGIN_TIMEOUT;
    let mut has_more = false;
    while session.is_open() {
        input.reserve(SOCKET_READ_BYTES);
        unsent |= !session.output.is_empty();
        let is_authenticated = session.is_authenticated();
        let is_subscribed = !session.subscriptions.is_empty();
        if is_authenticated && !permit.try_count_as_authenticated() {
            session.output.extend_from_slice(b"-ERR max number of clients reached\r\n");
            break;
        }

        // A timer is made only where its branch is enabled.
        let pause = if unsent { UNSENT_REPLIES_DELAY } else { Duration::ZERO };
        tokio::select! {
            biased;
            () = async move { sleep_until(login_ends).await }, if !is_authenticated => break,
            sent = poll_fn(|context| poll_write_all(context, &mut writer, &mut session.output)), if unsent => {
                sent?;
                unsent = false;
            }
            () = &mut cut_off => break,
            () = async move { sleep(pause).await }, if has_more => {
                has_more = execute_input(&mut session, &mut parser, &mut input, &mut reader).await?;
            }
            read = reader.read_buf(&mut input), if !has_more => match read? {
                0 => break,
                _ => has_more = execute_input(&mut session, &mut parser, &mut input, &mut reader).await?,
            },
            event = session.subscriptions.next_published(), if is_subscribed => session.push_published(event),
        }
        if is_authenticated && !session.is_authenticated() {
            // `RESET` logs the client out, and the login timeout then applies again.
            login_ends = Instant::now() + LOGIN_TIMEOUT;
        }
    }
    let close = async {
        writer.write_all(&session.output).await?;
        writer.shutdown().await
    };
    timeout(CONNECTION_CLOSE_TIMEOUT, close).await??;
    if !input.is_empty() {
        // Closing a socket with unread input resets it, and a client that is still sending would never see the reason.
        let _ended = timeout(LINGER_AFTER_CLOSE, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await;
    }
    Ok(())
}

/// Executes the commands in `input`, and returns whether more may remain. After a timeout it goes on with the input that has
/// already arrived, which belongs to the same pipeline.
async fn execute_input(
    session: &mut RedisSession,
    parser: &mut RespParser,
    input: &mut BytesMut,
    reader: &mut (impl AsyncRead + Unpin),
) -> io::Result<bool> {
    let mut has_more = session.execute_input(parser, input).await;
    if !session.is_refusing_pipeline() {
        return Ok(has_more);
    }
    // No reply leaves meanwhile, so what arrives is not yet the client's reaction to the timeout.
    let flush_at = Instant::now() + REFUSED_PIPELINE_REPLY_DELAY_MAX;
    while session.is_open() && session.is_refusing_pipeline() {
        if Instant::now() > flush_at {
            return Ok(true);
        }
        input.reserve(SOCKET_READ_BYTES);
        if !has_more && timeout(Duration::ZERO, reader.read_buf(input)).await.unwrap_or(Ok(0))? == 0 {
            session.stop_refusing_pipeline();
            break;
        }
        has_more = session.execute_input(parser, input).await;
    }
    Ok(has_more)
}

/// Writes all of `output`. Cancel safe.
fn poll_write_all(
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
    // Frees the buffer if a large reply has grown it.
    if output.try_reclaim(OUTPUT_BUFFER_CAPACITY_KEPT + 1) {
        *output = BytesMut::new();
    }
    Pin::new(writer).poll_flush(context)
}
