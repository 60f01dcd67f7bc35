//! The wrappers of the `simulation` feature: they behave as std outside a simulation, and deterministically inside.
#![cfg(feature = "simulation")]

use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use pontoon_platform::fs::{self, File};
use pontoon_platform::simulation::{self, Constant};
use pontoon_platform::task::{in_order, spawn_blocking};
use pontoon_platform::{random, thread, time};
use tokio::sync::{mpsc, watch};

#[test]
fn files_are_real_outside_a_simulation() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    File::create_new(&old).unwrap().write_all(b"content").unwrap();
    assert_eq!(File::create_new(&old).unwrap_err().kind(), ErrorKind::AlreadyExists);
    fs::rename(&old, &new).unwrap();
    assert!(!fs::exists(&old).unwrap());

    let locked = fs::open_or_create(&new).unwrap();
    locked.try_lock().unwrap();
    assert!(fs::open_or_create(&new).unwrap().try_lock().is_err());
    assert_eq!(std::fs::read(&new).unwrap(), b"content");
    let mut part = [0; 3];
    File::open(&new).unwrap().read_exact_at(&mut part, 4).unwrap();
    assert_eq!(&part, b"ent");

    fs::create_dir(&old).unwrap();
    let entry = |entry: fs::DirEntry| (entry.path(), entry.file_type().unwrap().is_dir());
    let mut entries: Vec<_> = fs::read_dir(dir.path()).unwrap().map(Result::unwrap).map(entry).collect();
    entries.sort();
    assert_eq!(entries, [(new, false), (old, true)]);
}

#[test]
fn the_clock_and_random_bytes_are_real_outside_a_simulation() {
    simulation::run(Rc::new(Constant(7)), async {
        assert_eq!(random::bytes().unwrap(), [7; 16]);
        let began = time::wall_clock();
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert_eq!(time::wall_clock().duration_since(began).unwrap(), Duration::from_secs(3600));
    });
    assert_ne!(random::bytes::<16>().unwrap(), random::bytes::<16>().unwrap());
    let (before, now, after) = (SystemTime::now(), time::wall_clock(), SystemTime::now());
    assert!((before..=after).contains(&now));
}

#[test]
fn a_simulation_without_a_file_system_cannot_reach_real_files() {
    let dir = tempfile::tempdir().unwrap();
    let created = simulation::run(Rc::new(Constant(7)), async { File::create(dir.path().join("file")) });
    assert_eq!(created.unwrap_err().kind(), ErrorKind::Unsupported);
}

#[test]
fn waiters_of_a_watch_channel_wake_in_order() {
    let order = simulation::run(Rc::new(Constant(7)), async {
        let ((sender, receiver), (report, mut reports)) = (watch::channel(()), mpsc::unbounded_channel());
        for n in 0..32 {
            let (mut receiver, report) = (receiver.clone(), report.clone());
            tokio::spawn(async move {
                in_order(receiver.changed()).await.unwrap();
                report.send(n).unwrap();
            });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        sender.send_replace(());
        tokio::time::sleep(Duration::from_secs(1)).await;
        std::iter::from_fn(|| reports.try_recv().ok()).collect::<Vec<_>>()
    });
    assert_eq!(order, Vec::from_iter(0..32));
}

#[test]
fn an_early_unpark_ends_only_the_next_park() {
    let parked = simulation::run(Rc::new(Constant(7)), async {
        let park_twice = || {
            let began = time::Instant::now();
            thread::park_timeout(Duration::from_secs(100));
            thread::park_timeout(Duration::from_secs(1));
            began.elapsed()
        };
        let thread = thread::Builder::new().spawn(park_twice).unwrap();
        thread::unpark(&thread);
        spawn_blocking(|| thread.join().unwrap()).await.unwrap()
    });
    assert_eq!(parked, Duration::from_secs(1));
}
