use super::*;

type Pool = TenantPool<Charge>;

fn charge(tenant: u64, connection: u64, amount: usize) -> Charge {
    Charge { holder: Holder { tenant, connection: Some(connection) }, amount }
}

fn take(pool: &mut Pool, charge: Charge) -> bool {
    pool.resize(Charge { amount: 0, ..charge }, charge)
}

/// Takes as many charges of 1 as a connection gets, and returns their number.
fn take_all(pool: &mut Pool, tenant: u64, connection: u64) -> usize {
    (0..).take_while(|_| take(pool, charge(tenant, connection, 1))).count()
}

fn granted(pool: &mut Pool) -> Vec<Charge> {
    let mut granted = Vec::new();
    pool.dispatch(|charge| granted.push(charge));
    granted
}

fn release(pool: &mut Pool, charge: Charge) -> Vec<Charge> {
    assert!(pool.resize(charge, Charge { amount: 0, ..charge }));
    granted(pool)
}

fn wait(pool: &mut Pool, charge: Charge) -> Ticket {
    let ticket = pool.enqueue(charge, charge);
    assert_eq!(granted(pool), []);
    ticket
}

#[test]
fn a_connection_leaves_half_to_its_tenant_unless_it_has_one_large_charge() {
    let mut pool = Pool::new(Size::for_tenant(400));
    assert_eq!([1, 2, 3].map(|connection| take_all(&mut pool, 1, connection)), [200, 100, 50]);
    let mut pool = Pool::new(Size::for_tenant(400));
    assert!([0, 120, 240].into_iter().all(|held| pool.resize(charge(1, 1, held), charge(1, 1, held + 120))));
    assert_eq!([take_all(&mut pool, 1, 1), take_all(&mut pool, 1, 2)], [0, 20]);
}

#[test]
fn two_greedy_tenants_leave_a_share_for_a_third() {
    let mut pool = Pool::new(Size::for_tenant(400));
    let held = [1, 2, 3]
        .map(|tenant| (0..100).map(|connection| take_all(&mut pool, tenant, connection)).sum::<usize>());
    assert_eq!(held, [400, 100, 13]);
}

#[test]
fn a_waiter_holds_up_only_the_requests_that_compete_for_its_share() {
    let mut pool = Pool::new(Size::for_tenant(400));
    assert!(take(&mut pool, charge(1, 1, 150)));
    let on_connection = wait(&mut pool, charge(1, 1, 100));
    assert!(!take(&mut pool, charge(1, 1, 1)) && take(&mut pool, charge(1, 2, 1)));
    wait(&mut pool, charge(1, 3, 300));
    assert!(!take(&mut pool, charge(1, 2, 1)) && take(&mut pool, charge(2, 1, 1)));
    let on_pool = wait(&mut pool, charge(3, 1, 400));
    assert!(!take(&mut pool, charge(2, 1, 1)));

    assert!(pool.cancel(on_connection).is_some() && pool.cancel(on_pool).is_some());
    assert_eq!(release(&mut pool, charge(1, 1, 150)), [charge(1, 3, 300)]);
    assert!(take(&mut pool, charge(1, 2, 1)) && !pool.has_waiters());
}

#[test]
fn no_waiter_starves_and_nothing_leaks() {
    // Every combination of three tenants, three connections and four sizes arrives again as soon as it is released.
    let all: Vec<_> = (0..36).map(|n| charge(n % 3, n / 3 % 3, [1, 30, 150, 400][n as usize / 9])).collect();
    let (mut pool, mut served) = (Pool::new(Size::for_tenant(400)), Vec::new());
    all.iter().for_each(|charge| _ = pool.enqueue(*charge, *charge));
    let mut held = std::collections::VecDeque::from(granted(&mut pool));
    while let Some(oldest) = held.pop_front() {
        served.push(oldest);
        if served.len() < 1_000 {
            pool.enqueue(oldest, oldest);
        }
        held.extend(release(&mut pool, oldest));
        assert_eq!(pool.used(), held.iter().map(|charge| charge.amount).sum::<usize>());
        assert!(pool.used() < pool.capacity() && pool.tenants.values().all(|sum| *sum <= 400));
    }
    assert!(all.iter().all(|charge| served[500..1_000].contains(charge)));
    assert!(!pool.has_waiters() && pool.holders.is_empty() && pool.tenants.is_empty());
}
