//! Groups with different types of state.

use pontoon_node::{MemoryState, StateType};

use crate::managed::{builder, in_time};
use crate::store::{Setup, Text, shutdown};

#[derive(Default)]
pub(crate) struct Sum(u8);

impl MemoryState for Sum {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        self.0 += command[0];
        vec![self.0]
    }
    fn snapshot(&self) -> Vec<u8> {
        vec![self.0]
    }
    fn restore(snapshot: &[u8]) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Self(u8::from_le_bytes(snapshot.try_into()?)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_have_different_types() {
    let (setup, mut stores) = (Setup::new(3), Vec::new());
    for id in 1..=3 {
        let builder = builder(&setup, id, &[1, 2, 3]).manage_groups("sum-", StateType::in_memory::<Sum>());
        let builder =
            if id == 1 { builder.manage_groups("new-", StateType::in_memory::<Text>()) } else { builder };
        stores.push(builder.start().await.unwrap());
    }
    let text = in_time(stores[0].create_group("text", 3)).await.unwrap();
    let sum = stores[0].create_group("sum-1", 3).await.unwrap();
    assert_eq!(text.propose([7]).await.unwrap(), "1");
    assert_eq!(sum.propose([7]).await.unwrap()[..], [7]);
    let too_early = stores[0].create_group("new-1", 3).await.unwrap_err().to_string();
    assert!(too_early.contains("another state type"), "{too_early}");

    assert_eq!((text.finalize_upgrade().await, sum.finalize_upgrade().await), (Ok(0), Ok(0)));
    assert_eq!(text.query("").await.unwrap()[..], [7], "the store's entries do not reach the state");
    shutdown(stores).await;
}
