//! Checks that every mutation still applies to the current sources. `pontoon-mutants`, which takes minutes, checks that
//! the model checker, the tests of flow control or the simulation of the runtime detect them.

use std::path::Path;

use pontoon_sim::{explore, mutations};

#[test]
fn every_mutation_fits_the_sources() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let all = mutations::all(&root).unwrap();
    let flow = mutations::of_flow_control(&root).unwrap();
    assert!(all.len() >= 20 && flow.len() >= 10, "mutations were lost: {} and {}", all.len(), flow.len());
    let runtime = mutations::of_runtime(&root).unwrap();
    assert!(runtime.len() >= 10, "mutations of the runtime were lost: {}", runtime.len());
    let misfits: Vec<_> = all
        .iter()
        .chain(&flow)
        .chain(&runtime)
        .filter_map(|m| m.fits(&root).err())
        .map(|error| error.to_string())
        .collect();
    assert!(misfits.is_empty(), "{}", misfits.join("\n\n"));
    for mutation in all {
        assert!(explore::model(&mutation.model).is_some(), "{}: no model {}", mutation.name, mutation.model);
    }
}
