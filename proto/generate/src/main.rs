//! Regenerates `proto/src/generated` from the proto files. With `--check` it only compares.
//!
//! The files are compiled with protox, so that no `protoc` is needed.

mod unary;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs, io};

type Error = Box<dyn std::error::Error>;

fn proto_files(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            proto_files(&path, files)?;
        } else if path.extension().is_some_and(|e| e == "proto") {
            files.push(path);
        }
    }
    Ok(())
}

/// Compiles every proto file below `proto` into `out`.
fn generate(proto: &Path, out: &Path) -> Result<(), Error> {
    let mut files = Vec::new();
    proto_files(proto, &mut files)?;
    files.sort();
    let mut compiler = protox::Compiler::new([proto])?;
    compiler.include_imports(true).include_source_info(true).open_files(&files)?;
    // Let protox encode the descriptors. It keeps the methods' HTTP path options, which prost's descriptor
    // types would drop.
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    tonic_prost_build::configure()
        .build_client(true)
        .build_server(true)
        .codec_path("crate::codec::StreamCodec")
        .bytes(".")
        .btree_map(".")
        .out_dir(out)
        .compile_fds(compiler.file_descriptor_set())?;
    for entry in fs::read_dir(out)? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "rs") {
            fs::write(&path, unary::shortened(&fs::read_to_string(&path)?)?)?;
        }
    }
    Ok(())
}

/// The names of the files that differ between two directories.
fn differences(a: &Path, b: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for dir in [a, b] {
        for entry in fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
    }
    names.sort();
    names.dedup();
    names.retain(|name| fs::read(a.join(name)).ok() != fs::read(b.join(name)).ok());
    Ok(names)
}

fn main() -> Result<ExitCode, Error> {
    // Read the directory from the environment at run time, so that a binary built in one checkout works in any other.
    let here = env::var_os("CARGO_MANIFEST_DIR").ok_or("start it by `cargo run`")?;
    let root = Path::new(&here).parent().ok_or("this crate lies below proto")?;
    let (proto, kept) = (root.join("proto"), root.join("src/generated"));
    if env::args().nth(1).as_deref() != Some("--check") {
        fs::create_dir_all(&kept)?;
        generate(&proto, &kept)?;
        return Ok(ExitCode::SUCCESS);
    }
    let fresh = env::temp_dir().join(format!("pontoon-proto-{}", std::process::id()));
    fs::create_dir_all(&fresh)?;
    let compared = generate(&proto, &fresh).and_then(|()| Ok(differences(&fresh, &kept)?));
    fs::remove_dir_all(&fresh)?;
    let different = compared?;
    if different.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("proto/src/generated is not what the proto files say: {}", different.join(", "));
    eprintln!("Run: cargo run --manifest-path proto/generate/Cargo.toml");
    Ok(ExitCode::FAILURE)
}
