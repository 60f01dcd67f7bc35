use super::*;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn lead(leases: &mut Leases, term: Term, now: Instant) {
    leases.enter(term, now);
    assert!(leases.lead(term, now));
}

/// Three replicas of one keyspace with the lease 1, whose TTL is 60 s. They apply each note at once.
struct Replicas {
    all: [Leases; 3],
    leader: usize,
    term: Term,
}

impl Replicas {
    fn new(now: Instant) -> Self {
        let mut replicas = Self { all: Default::default(), leader: 0, term: Term(0) };
        replicas.elect(0, now);
        replicas.all.iter_mut().for_each(|leases| leases.granted(1, 60, now));
        replicas
    }

    fn replicate(&mut self, note: Option<LeaseNote>, now: Instant) {
        if let Some(note) = note.and_then(|note| LeaseNote::of_command(&note.to_command())) {
            self.all.iter_mut().for_each(|leases| leases.apply(&note, now));
        }
    }

    fn elect(&mut self, leader: usize, now: Instant) {
        (self.leader, self.term) = (leader, Term(self.term.0 + 1));
        assert!(!self.all[leader].lead(self.term, now), "it has not applied the earlier terms yet");
        self.all.iter_mut().for_each(|leases| leases.enter(self.term, now));
        assert!(self.all[leader].lead(self.term, now));
        let note = self.all[leader].first_note(now);
        self.replicate(note, now);
    }

    fn renew(&mut self, now: Instant) -> Renewal {
        let note = self.all[self.leader].note_for([1].iter());
        self.replicate(note, now);
        self.all[self.leader].renew(1, now)
    }

    /// Writes the note for the first renewal of some other lease.
    fn announce_another(&mut self, now: Instant) {
        self.replicate(Some(LeaseNote { term: self.term.0, renewed: vec![2], ..LeaseNote::default() }), now);
    }

    fn restart(&mut self, replica: usize, now: Instant) {
        self.all[replica] = Leases::default();
        self.all[replica].load([(1, 60)].into_iter(), self.term, now);
    }

    fn left(&self, now: Instant) -> Duration {
        self.all[self.leader].time_to_live(1, now).expect("granted").1
    }
}

#[test]
fn a_lease_that_was_not_renewed_keeps_its_remaining_time() {
    let t = Instant::now();
    let mut replicas = Replicas::new(t);
    replicas.elect(1, t + seconds(40));
    assert_eq!(replicas.left(t + seconds(40)), seconds(20));
    replicas.elect(2, t + seconds(59));
    assert_eq!(replicas.left(t + seconds(59)), GRACE_MAX);
}

#[test]
fn an_abandoned_lease_ends_within_twice_its_ttl_while_leaders_change_or_restart() {
    for (period, restarts) in [(30, false), (30, true), (10, false), (10, true)] {
        let t = Instant::now();
        let mut replicas = Replicas::new(t);
        replicas.renew(t);
        let is_over = |second: &u64| {
            let (now, old) = (t + seconds(*second), replicas.leader);
            if second.is_multiple_of(period) {
                if restarts {
                    replicas.restart(old, now);
                }
                replicas.elect((old + 1) % 3, now);
            }
            replicas.left(now).is_zero()
        };
        let end = (1..=120).find(is_over);
        assert!(end.is_some_and(|end| end >= 60), "{period} {restarts}: {end:?}");
    }
}

#[test]
fn a_rolling_restart_adds_a_ttl_only_if_a_replica_leads_directly_after_its_restart() {
    let t = Instant::now();
    let mut replicas = Replicas::new(t);
    // Each step restarts a replica, and then elects a leader. Only the replica 1 leads directly after its restart. The replica 0
    // has learned the original deadline from a note.
    let steps = [(10, 2, 1), (20, 0, 2), (30, 1, 1), (40, 2, 0)];
    let left = steps.map(|(second, restarted, leader)| {
        replicas.restart(restarted, t + seconds(second));
        replicas.elect(leader, t + seconds(second));
        replicas.left(t + seconds(second)).as_secs()
    });
    assert_eq!(left, [50, 40, 60, 20]);
}

#[test]
fn no_leader_has_a_deadline_before_the_last_promise() {
    for seed in 0..200 {
        let mut now = Instant::now();
        let (mut replicas, mut promised) = (Replicas::new(now), now + seconds(60));
        for step in 0..100 {
            let random = crate::mvcc::test_store::mix(seed * 1000 + step);
            now += seconds(random % 15);
            let replica = (random >> 8) as usize % 3;
            match (random >> 16) % 4 {
                0 if replicas.renew(now) == Renewal::Renewed(60) => promised = now + seconds(60),
                1 if replica != replicas.leader => replicas.restart(replica, now),
                2 => replicas.elect(replica, now),
                3 => replicas.announce_another(now),
                _ => {}
            }
            assert!(now + replicas.left(now) >= promised, "seed {seed}, step {step}");
        }
    }
}

#[test]
fn a_later_note_does_not_hide_the_announcements_that_a_replica_has_missed() {
    let t = Instant::now();
    let mut replicas = Replicas::new(t);
    replicas.renew(t);
    replicas.restart(1, t + seconds(1));
    replicas.announce_another(t + seconds(2));
    assert_eq!(replicas.renew(t + seconds(50)), Renewal::Renewed(60));
    replicas.elect(1, t + seconds(51));
    assert_eq!(replicas.left(t + seconds(51)), seconds(60));
    // The replica has seen every note of the next term.
    replicas.elect(1, t + seconds(61));
    assert_eq!(replicas.left(t + seconds(61)), seconds(50));
}

#[test]
fn after_an_outage_a_client_has_as_long_to_reconnect_even_if_the_first_leader_fails() {
    let t = Instant::now();
    let mut replicas = Replicas::new(t);
    for leases in &mut replicas.all {
        leases.note_outage(t + seconds(50), t + seconds(90));
        leases.end_outage();
    }
    replicas.elect(1, t + seconds(90));
    replicas.elect(2, t + seconds(91));
    assert_eq!(replicas.left(t + seconds(91)), seconds(39));
    assert_eq!(replicas.renew(t + seconds(120)), Renewal::Renewed(60));
}

#[test]
fn a_lease_expires_after_its_ttl_and_not_before() {
    let t = Instant::now();
    let mut leases = Leases::default();
    lead(&mut leases, Term(1), t);
    leases.granted(7, 10, t);
    leases.granted(8, 5, t);
    assert_eq!(leases.time_to_live(7, t + seconds(4)), Some((10, seconds(6))));
    assert_eq!(leases.take_expired(t + seconds(4) + Duration::from_nanos(999_999_999), 9), [0; 0]);
    assert_eq!(leases.renew(8, t + seconds(4)), Renewal::Renewed(5));
    assert_eq!(leases.take_expired(t + seconds(8), 9), [0; 0]);
    assert_eq!(leases.take_expired(t + seconds(10), 9), [8, 7]);
    assert_eq!(leases.take_expired(t + seconds(99), 9), [0; 0], "on their way");
    leases.not_ended(8, t + seconds(11));
    assert_eq!(leases.take_expired(t + seconds(12), 9), [8]);
    leases.ended(8);
    leases.not_ended(8, t + seconds(13));
    assert_eq!(leases.ids(), [7]);
    assert_eq!(leases.renew(8, t), Renewal::Unknown);
}

#[test]
fn ttls_restart_after_a_term_without_notes() {
    let t = Instant::now();
    let mut leases = Leases::default();
    leases.load([(1, 10), (2, 20)].into_iter(), Term(2), t);
    assert_eq!(leases.take_expired(t + seconds(100), 9), [0; 0], "nobody leads");
    lead(&mut leases, Term(3), t + seconds(100));
    assert_eq!(leases.take_expired(t + seconds(109), 9), [0; 0]);
    lead(&mut leases, Term(3), t + seconds(109));
    assert_eq!(leases.take_expired(t + seconds(110), 9), [1], "the same leadership goes on");
    leases.follow();
    assert_eq!(leases.take_expired(t + seconds(200), 9), [0; 0]);
    // Leading again in a later term restarts the TTLs, because another leader may have renewed the leases
    // in between.
    lead(&mut leases, Term(5), t + seconds(200));
    assert_eq!(leases.take_expired(t + seconds(209), 9), [0; 0]);
    assert_eq!(leases.take_expired(t + seconds(220), 1), [1], "no more than asked for");
    assert_eq!(leases.take_expired(t + seconds(220), 1), [2]);
}

#[test]
fn imported_leases_keep_their_remaining_ttl() {
    let t = Instant::now();
    let opened = || {
        let mut leases = Leases::default();
        leases.load([(1, 10), (2, 20), (3, 30)].into_iter(), Term(3), t);
        leases.take_over([(1, t + seconds(4)), (2, t + seconds(99)), (7, t)], Term(3));
        leases
    };
    let mut leases = opened();
    lead(&mut leases, Term(3), t + seconds(1));
    assert_eq!(leases.time_to_live(1, t + seconds(1)), Some((10, seconds(3))));
    assert_eq!(leases.renew(3, t + seconds(2)), Renewal::Renewed(30));
    assert_eq!(leases.take_expired(t + seconds(4), 9), [1]);
    assert_eq!(leases.take_expired(t + seconds(20), 9), [2], "never more than its TTL");
    assert_eq!(leases.take_expired(t + seconds(32), 9), [3]);
    // A leader of a later term grants imported leases their full TTL, because an earlier leader may have
    // renewed them.
    let mut leases = opened();
    lead(&mut leases, Term(4), t + seconds(1));
    assert_eq!(leases.time_to_live(1, t + seconds(1)), Some((10, seconds(10))));
}

#[test]
fn a_stalled_leader_extends_the_deadlines() {
    let t = Instant::now();
    let mut leases = Leases::default();
    lead(&mut leases, Term(1), t);
    leases.granted(1, 10, t);
    leases.extend_deadlines(seconds(30));
    assert_eq!(leases.take_expired(t + seconds(39), 9), [0; 0]);
    assert_eq!(leases.take_expired(t + seconds(40), 9), [1]);
}

#[test]
fn an_expiring_lease_is_not_renewed() {
    let t = Instant::now();
    let mut leases = Leases::default();
    lead(&mut leases, Term(1), t);
    leases.granted(1, 10, t);
    assert_eq!(
        leases.renew(1, t + seconds(10)),
        Renewal::Ending,
        "nobody has looked yet, but its time is over"
    );
    assert_eq!(leases.take_expired(t + seconds(10), 9), [1]);
    assert_eq!(leases.renew(1, t + seconds(10)), Renewal::Ending);
    // The proposal to revoke the lease reported an error, but may still commit.
    leases.not_ended(1, t + seconds(11));
    assert_eq!(leases.renew(1, t + seconds(11)), Renewal::Ending);
    assert_eq!(leases.time_to_live(1, t + seconds(11)), Some((10, Duration::ZERO)));
    // A brief loss of leadership within the term does not clear the pending revocation.
    leases.follow();
    lead(&mut leases, Term(1), t + seconds(11));
    assert_eq!(leases.renew(1, t + seconds(11)), Renewal::Ending);
    assert_eq!(leases.take_expired(t + seconds(12), 9), [1]);
    // A later term ignores the expiry that was proposed in term 1, so the lease can be renewed again.
    lead(&mut leases, Term(3), t + seconds(12));
    assert_eq!(leases.renew(1, t + seconds(13)), Renewal::Renewed(10));
    assert_eq!(leases.take_expired(t + seconds(22), 9), [0; 0]);
    assert_eq!(leases.take_expired(t + seconds(23), 9), [1]);
}

#[test]
fn the_longest_ttl_does_not_break_the_clock() {
    let t = Instant::now();
    let mut leases = Leases::default();
    lead(&mut leases, Term(1), t);
    leases.granted(1, 9_000_000_000, t);
    leases.granted(2, i64::MAX, t);
    leases.extend_deadlines(seconds(u64::MAX / 2));
    assert_eq!(leases.take_expired(t + seconds(1_000_000_000), 9), [0; 0]);
}
