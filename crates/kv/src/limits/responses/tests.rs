use super::*;

const MIB: usize = 1 << 20;

#[test]
fn only_large_responses_are_charged() {
    let answers = ResponsePools::new(4 << 20);
    let mut small = answers.meter();
    small.add(UNCHARGED_BYTES).expect("free");
    let mut large = answers.meter();
    large.add(3 * MIB).expect("there is room");
    let mut third = answers.meter();
    assert_eq!(third.add(2 * MIB), Err(ResponseError::Full { wanted: 4 * MIB }));
    let response = large.respond(());
    assert_eq!(
        answers.meter().add(2 * MIB),
        Err(ResponseError::Full { wanted: 4 * MIB }),
        "it is being sent"
    );
    drop(response);
    answers.meter().add(2 * MIB).expect("it is sent");
    assert_eq!(answers.meter().add(4 * MIB + 1), Err(ResponseError::TooLarge { bytes_max: 4 * MIB }));
    answers.meter_applied().add(4 * MIB).expect("commands have their own");
}

#[test]
fn a_response_may_grow_in_steps_to_the_limit() {
    let mut meter = ResponsePools::new(5 << 19).meter();
    assert!((0..40).all(|_| meter.add(64 << 10).is_ok()));
}

#[test]
fn a_keyspace_limit_applies_even_if_memory_is_free() {
    let answers = ResponsePools::new(4 << 20);
    let mut own = answers.meter().within(Some(10_000));
    own.add(10_000).expect("as much as it may");
    assert_eq!(own.add(1), Err(ResponseError::OverLimit { bytes_max: 10_000 }));
    let mut wide = answers.meter().within(Some(64 << 20));
    assert_eq!(wide.add(5 * MIB), Err(ResponseError::TooLarge { bytes_max: 4 * MIB }));
}

#[test]
fn all_charges_are_returned_to_the_pool() {
    let answers = ResponsePools::new(8 << 20);
    let free = || 8 * MIB - answers.0.reads.used();
    for keys in [1, 2, 10, 100] {
        let mut meter = answers.meter();
        for _ in 0..keys {
            meter.add(100_000).expect("there is room for one");
            meter.remove(30_000);
        }
        let held = meter.hold(Bytes::from_static(b"x"));
        assert!(free() + keys * 70_000 <= 8 * MIB + UNCHARGED_BYTES, "{} are free with {keys} keys", free());
        drop((meter, held));
        assert_eq!(free(), 8 * MIB);
    }
}

fn next(rest: &Rest) -> Poll<Result<Option<usize>, ResponseAborted>> {
    let piece = rest.poll_next(&Context::from_waker(Waker::noop()));
    piece.map_ok(|piece| piece.map(|piece| piece.len()))
}

#[test]
fn a_response_is_sent_while_it_is_read() {
    let rest = Rest::default();
    assert_eq!(next(&rest), Poll::Pending);
    assert!(rest.add([Bytes::from_static(b"abc"), Bytes::from_static(b"d")]));
    assert_eq!(next(&rest), Poll::Ready(Ok(Some(3))));
    rest.end(Ok(()));
    assert!(!rest.add([Bytes::from_static(b"e")]), "it has ended");
    assert_eq!(next(&rest), Poll::Ready(Ok(Some(1))));
    assert_eq!(next(&rest), Poll::Ready(Ok(None)));
    let broken = Rest::default();
    broken.end(Err(ResponseAborted::NotRead));
    broken.end(Ok(()));
    assert_eq!(next(&broken), Poll::Ready(Err(ResponseAborted::NotRead)));
}

#[test]
fn a_discarded_response_frees_its_memory_and_ends_its_body() {
    let answers = ResponsePools::new(4 << 20);
    let mut meter = answers.meter();
    meter.add(3 * MIB).expect("there is room");
    let rest = Arc::new(Rest::whole(vec![Bytes::from(vec![1; MIB]), Bytes::from(vec![2; MIB])]));
    let response = meter.respond_with((), &rest);
    let charge = response.extensions().get::<ResponseCharge>().expect("it is large").clone();
    assert_eq!(charge.left(), 2 * MIB);
    assert_eq!(next(&rest), Poll::Ready(Ok(Some(MIB))));
    assert_eq!(charge.left(), MIB);
    charge.throw_away();
    assert_eq!(charge.left(), 0);
    assert_eq!(next(&rest), Poll::Ready(Err(ResponseAborted::NotTaken)));
    drop((response, charge));
    answers.meter().add(4 * MIB).expect("given back");
}

#[test]
fn a_stream_keeps_its_private_budget_when_the_pool_is_empty() {
    let answers = ResponsePools::new(4 << 20);
    let (stuck, other) = (answers.stream(), answers.stream());
    let much: Vec<_> = std::iter::from_fn(|| stuck.take(MIB)).collect();
    assert_eq!(much.len(), STREAMS_BYTES_MIN / MIB);
    assert!(other.take(STREAM_BYTES + 1).is_none());
    let little = other.take(STREAM_BYTES).expect("its own");
    assert!(other.take(1).is_none());
    answers.meter().add(4 * MIB).expect("other answers do not feel it");
    drop(much);
    other.take(MIB).expect("given back");
    drop(little);
    other.take(1).expect("given back");
}

#[tokio::test]
async fn a_response_waits_for_memory_until_a_timeout() {
    let answers = ResponsePools::waiting(4 << 20, Duration::from_secs(60));
    let mut first = answers.meter();
    first.add(4 * MIB).expect("there is room");
    let waiting = tokio::spawn({
        let answers = answers.clone();
        async move { answers.meter_with(3 * MIB).await.map(|meter| meter.granted()) }
    });
    tokio::task::yield_now().await;
    drop(first);
    assert_eq!(waiting.await.expect("ends"), Ok(UNCHARGED_BYTES + 3 * MIB));
    let answers = ResponsePools::waiting(4 << 20, Duration::from_millis(10));
    let mut again = answers.meter();
    again.add(4 * MIB).expect("given back");
    assert_eq!(answers.meter_with(MIB).await.map(drop), Err(ResponseError::Full { wanted: MIB }));
    assert_eq!(
        answers.meter_with(5 * MIB).await.map(drop),
        Err(ResponseError::TooLarge { bytes_max: 4 * MIB })
    );
}
