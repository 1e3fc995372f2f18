use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

async fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (one, other) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (one.unwrap(), other.unwrap().0)
}

/// Relays `bytes` bytes from `from` to `to`, step by step. Returns how many steps read newly arrived bytes, which the
/// relay takes as proof that the sender is alive.
async fn signs_of_life(direction: &mut Direction<'_>, from: &TcpStream, to: &TcpStream, bytes: usize) -> usize {
    let mut from_side = StreamRef::Plain(from);
    let mut to_side = StreamRef::Plain(to);
    from.readable().await.unwrap();
    direction.update_readiness(&from_side);

    let mut signs = 0;
    let mut read = 0;
    while read < bytes || !direction.waiting().is_empty() || direction.pipe.as_ref().is_some_and(|pipe| pipe.held() > 0)
    {
        let step = poll_fn(|cx| direction.advance(cx, &mut from_side, &mut to_side, false)).await;
        read += step.unwrap_or_else(|_| panic!("a connection failed"));
        signs += usize::from(std::mem::take(&mut direction.has_arrived));
    }
    signs
}

/// Polls one direction of a TCP relay once, after its sender has sent five bytes and closed. `before_close` is applied
/// to the sender's socket. Returns the forwarded bytes and the poll's result, which is `None` if the relay waits for
/// more.
async fn after_five_bytes(before_close: fn(&TcpStream)) -> (Vec<u8>, Option<Result<(), BrokenSide>>) {
    let (mut backend, from) = pair().await;
    let (to, mut client) = pair().await;
    backend.write_all(b"hello").await.unwrap();
    before_close(&backend);
    drop(backend);

    // Wait until the bytes and the close have arrived.
    from.ready(Interest::READABLE).await.unwrap();
    while !from.ready(Interest::READABLE | Interest::ERROR).await.unwrap().is_read_closed() {
        tokio::task::yield_now().await;
    }

    let mut from_side = StreamRef::Plain(&from);
    let mut to_side = StreamRef::Plain(&to);
    let mut direction = Direction::new(Bytes::new(), None);
    let polled = poll_fn(|cx| Poll::Ready(direction.poll(cx, &mut from_side, &mut to_side, false))).await;
    assert!(direction.buffer.is_none() || !direction.is_done);

    let mut got = vec![0; 5];
    client.read_exact(&mut got).await.unwrap();
    let is_ended = client.try_read(&mut [0]).is_ok_and(|count| count == 0);
    assert_eq!(is_ended, matches!(polled, Poll::Ready(Ok(()))), "the end arrives together with the bytes");

    match polled {
        Poll::Ready(done) => (got, Some(done)),
        Poll::Pending => (got, None),
    }
}

#[tokio::test]
async fn end_is_sent_with_the_last_bytes() {
    let (got, done) = after_five_bytes(|_| {}).await;
    assert!(got == b"hello" && matches!(done, Some(Ok(()))));
}

#[tokio::test]
async fn reset_after_the_last_bytes_is_no_end() {
    let (got, done) = after_five_bytes(reset_on_close).await;
    assert!(got == b"hello" && matches!(done, Some(Err(BrokenSide::From))));
}

#[tokio::test]
async fn bytes_that_waited_are_no_sign_of_life() {
    let (mut backend, from) = pair().await;
    let (to, client) = pair().await;
    let reading = tokio::spawn(async move { tokio::io::copy(&mut { client }, &mut tokio::io::sink()).await });
    let mut direction = Direction::new(Bytes::new(), None);

    // Send enough to count as a bulk transfer, so that the later bytes are spliced.
    let bytes = 4 * BUFFER_BYTES;
    backend.write_all(&vec![7; bytes]).await.unwrap();

    // Wait until all bytes have arrived, before the first read.
    let mut peeked = vec![0; bytes];
    while from.peek(&mut peeked).await.unwrap() < bytes {
        tokio::task::yield_now().await;
    }
    assert_eq!(signs_of_life(&mut direction, &from, &to, bytes).await, 1);
    assert!(direction.bulk.is_active());

    // Once the queued input is used up, a read returns newly arrived bytes, which prove that the sender is alive.
    let mut from_side = StreamRef::Plain(&from);
    let mut to_side = StreamRef::Plain(&to);
    let step = poll_fn(|cx| Poll::Ready(direction.advance(cx, &mut from_side, &mut to_side, false))).await;
    assert!(step.is_pending() && direction.pipe.is_none() && direction.buffer.is_none());
    backend.write_all(b"more").await.unwrap();
    assert_eq!(signs_of_life(&mut direction, &from, &to, 4).await, 1);

    drop((direction, to));
    reading.await.unwrap().unwrap();
}

#[tokio::test]
async fn bytes_behind_a_waiting_piece_are_no_sign_of_life() {
    let (mut backend, from) = pair().await;
    let (to, client) = pair().await;
    let counter = Counter::default();
    let mut direction = Direction::new(Bytes::new(), Some(&counter));
    let mut from_side = StreamRef::Plain(&from);
    let mut to_side = StreamRef::Plain(&to);
    let mut turn = |cx: &mut Context<'_>, direction: &mut Direction<'_>| {
        assert!(direction.poll(cx, &mut from_side, &mut to_side, false).is_pending());
        Poll::Ready(())
    };

    poll_fn(|cx| turn(cx, &mut direction)).await;
    assert!(direction.awaits_data());

    // The client reads nothing for now. Keep sending until the kernel's buffers are full and the relay is left holding
    // bytes that it cannot write.
    while direction.waiting().is_empty() {
        while to.try_write(&[7; BUFFER_BYTES]).is_ok() {}
        backend.write_all(b"piece").await.unwrap();
        from.readable().await.unwrap();
        poll_fn(|cx| turn(cx, &mut direction)).await;
        assert!(std::mem::take(&mut direction.has_arrived));
    }

    let count = counter.get();
    backend.write_all(b"more").await.unwrap();
    from.readable().await.unwrap();
    let reading = tokio::spawn(async move { tokio::io::copy(&mut { client }, &mut tokio::io::sink()).await });
    poll_fn(|cx| {
        let done = turn(cx, &mut direction);
        if counter.get() > count { done } else { Poll::Pending }
    })
    .await;
    assert!(!direction.has_arrived);

    drop((direction, to));
    reading.await.unwrap().unwrap();
}
