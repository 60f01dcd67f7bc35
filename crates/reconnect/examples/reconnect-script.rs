//! Drives one connection state machine from a script on standard input. After each command it writes the
//! machine's state to standard output as one line of JSON. `script/mod.rs` describes the script language.
//!
//! Exit status: 0 at the end of the input, 2 on a malformed line, 1 on an I/O error.

mod script;

use std::io;
use std::process::ExitCode;

fn main() -> ExitCode {
    ExitCode::from(script::execute(
        &mut io::stdin().lock(),
        &mut io::stdout().lock(),
        &mut io::stderr().lock(),
    ))
}
