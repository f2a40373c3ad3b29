//! Reading a bundle: its compression, and the images that it lists.
//!
//! A file's format is detected from its first bytes, never from its name. All functions here block.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;

use serde_json::Value;

use super::reference::Reference;

/// Limit on the size of a bundle's index, which has a few hundred bytes for each image.
const LIST_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Decompressing may use up to 2^30 bytes of memory, as `zstd --long=30` needs. Usual archives need 8 to 64 MiB.
const WINDOW_LOG_MAX: u32 = 30;
const HEADER_BYTES: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Tar,
    Gzip,
    Zstd,
    Xz,
    Bzip2,
}

/// The images of a bundle.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// The image names, spelled as containerd stores them.
    pub names: BTreeSet<String>,
    /// Number of images that pods cannot use, because they have no name.
    pub unnamed: usize,
}

impl Format {
    /// Detects a file's format. `None` if the file is not an archive.
    pub fn of(path: &Path) -> io::Result<Option<Format>> {
        let mut head = Vec::new();
        File::open(path)?.take(HEADER_BYTES as u64).read_to_end(&mut head)?;
        Ok(match head[..] {
            _ if is_tar(&head) => Some(Format::Tar),
            [0x1f, 0x8b, ..] => Some(Format::Gzip),
            // pzstd begins with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Format::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Format::Xz),
            [b'B', b'Z', b'h', b'1'..=b'9', ..] => Some(Format::Bzip2),
            _ => None,
        })
    }

    /// The tar archive inside a file, which may consist of several compressed parts.
    pub fn decompress<'a>(self, file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
        let file = BufReader::new(file);
        Ok(match self {
            Format::Tar => Box::new(file),
            Format::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
            Format::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
            Format::Xz => {
                Box::new(lzma_rust2::XzReader::new_mem_limit(file, true, 1 << (WINDOW_LOG_MAX - 10)))
            }
            Format::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(file)?;
                decoder.window_log_max(WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        })
    }

    /// Reads the list of images from an OCI layout or from an archive of `docker save`.
    pub fn contents(self, file: impl Read + Seek) -> io::Result<Contents> {
        if self == Format::Tar {
            // Seek over the contents of large files, and read only their headers.
            return lists(tar::Archive::new(file).entries_with_seek()?);
        }
        let mut content = self.decompress(file)?;
        let mut head = Vec::new();
        content.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut head)?;
        if !is_tar(&head) {
            return Err(io::Error::other("its compressed content is not a tar archive"));
        }
        lists(tar::Archive::new(head.as_slice().chain(content)).entries()?)
    }
}

fn is_tar(head: &[u8]) -> bool {
    head.len() == HEADER_BYTES
        && tar::Archive::new(head)
            .entries()
            .is_ok_and(|all| all.raw(true).next().is_some_and(|first| first.is_ok()))
}

/// Reads `index.json` of an OCI layout, else `manifest.json` of `docker save`.
fn lists<R: Read>(entries: tar::Entries<'_, R>) -> io::Result<Contents> {
    let mut of_index = None;
    let mut of_manifest = None;
    for entry in entries {
        // Replace the tar crate's message about a damaged header, because it quotes the header's bytes.
        let entry = entry.map_err(|error| match error.to_string().contains("when getting") {
            true => io::Error::other("a header in the archive is damaged"),
            false => error,
        })?;
        let path = entry.path()?.into_owned();
        let list = || serde_json::from_reader::<_, Value>(BufReader::new(entry.take(LIST_BYTES_MAX)));
        match path.strip_prefix(".").unwrap_or(&path).to_str() {
            Some("index.json") => of_index = Some(contents_of_index(&list()?)),
            Some("manifest.json") => of_manifest = Some(contents_of_manifest(&list()?)),
            _ => {}
        }
    }
    of_index
        .or(of_manifest)
        .ok_or_else(|| io::Error::other("it has neither index.json nor manifest.json in its top directory"))
}

/// Reads the names from `index.json`. containerd's own annotation has the full name. In the standard OCI annotation, skopeo and
/// podman write either the full name or only a tag.
fn contents_of_index(index: &Value) -> Contents {
    let mut contents = Contents::default();
    for manifest in index["manifests"].as_array().into_iter().flatten() {
        let annotation = |name: &str| manifest["annotations"][name].as_str();
        let reference =
            annotation("org.opencontainers.image.ref.name").filter(|name| name.contains(['/', ':', '@']));
        // Signatures and attestations are attached to an image, and do not count as unnamed images.
        let is_attached = annotation("io.containerd.manifest.subject")
            .or(annotation("vnd.docker.reference.type"))
            .is_some();
        match annotation("io.containerd.image.name").or(reference) {
            Some(name) => drop(contents.names.insert(name.to_owned())),
            None if is_attached => {}
            None => contents.unnamed += 1,
        }
    }
    contents
}

/// Reads the names from `manifest.json`, and expands short names as containerd does.
fn contents_of_manifest(manifest: &Value) -> Contents {
    let mut contents = Contents::default();
    for image in manifest.as_array().into_iter().flatten() {
        let tags: Vec<&str> =
            image["RepoTags"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        contents.unnamed += usize::from(tags.is_empty());
        contents
            .names
            .extend(tags.iter().filter_map(|tag| Reference::parse(tag).runtime_names().into_iter().next()));
    }
    contents
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use base64::prelude::*;
    use serde_json::json;

    use super::super::reference::DEFAULT_REGISTRY;
    use super::*;

    const NAME: &str = "example.com/a/b:1";

    fn archive(file: &str, list: &Value) -> Vec<u8> {
        testkit::image::tar([
            ("blobs/sha256/00".into(), vec![b'x'; 5000]),
            (file.into(), list.to_string().into_bytes()),
        ])
    }

    fn index(annotations: Value) -> Vec<u8> {
        archive("index.json", &json!({"manifests": [{"annotations": annotations}]}))
    }

    fn read(content: &[u8]) -> Option<io::Result<Contents>> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        Format::of(file.path()).unwrap().map(|format| format.contents(file.as_file()))
    }

    fn found(content: &[u8]) -> (String, usize) {
        let Contents { names, unnamed } = read(content).unwrap().unwrap();
        (Vec::from_iter(names).join(" "), unnamed)
    }

    fn zstd_with_window(log: u32, part: &[u8]) -> Vec<u8> {
        let mut frame = zstd::stream::encode_all(part, 1).unwrap();
        // Set the window descriptor, which is the byte after the magic number and the flags.
        frame[5] = (log as u8 - 10) << 3;
        frame
    }

    #[test]
    fn images_are_found_in_every_kind_of_list() {
        let reference = "org.opencontainers.image.ref.name";
        assert_eq!(found(&index(json!({reference: NAME}))), (NAME.into(), 0));
        assert_eq!(found(&index(json!({reference: "1"}))), (String::new(), 1));
        assert_eq!(
            found(&index(json!({"io.containerd.image.name": NAME, reference: "1"}))),
            (NAME.into(), 0)
        );
        let docker =
            archive("manifest.json", &json!([{"RepoTags": ["x:1", "localhost/y:3"]}, {"RepoTags": null}]));
        assert_eq!(found(&docker), (format!("{DEFAULT_REGISTRY}/library/x:1 localhost/y:3"), 1));
    }

    #[test]
    fn every_compression_is_read_also_in_several_parts() {
        type Compress = fn(&[u8]) -> Vec<u8>;
        let compressions: [Compress; 4] = [
            |part| {
                let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
                gzip.write_all(part).and_then(|()| gzip.finish()).unwrap()
            },
            |part| {
                let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
                bzip2.write_all(part).and_then(|()| bzip2.finish()).unwrap()
            },
            |part| [&b"\x50\x2a\x4d\x18\x01\0\0\0x"[..], &zstd::encode_all(part, 1).unwrap()].concat(),
            |part| zstd_with_window(28, part),
        ];
        let plain = index(json!({"io.containerd.image.name": NAME}));
        for compress in compressions {
            let parts: Vec<u8> = plain.chunks(3000).flat_map(compress).collect();
            assert_eq!(found(&parts), (NAME.into(), 0));
        }
        // Two concatenated streams of `xz -0`, split in the middle of the bundle's list of images. The data is a literal, because
        // the xz library is built without its encoder.
        let xz = "/Td6WFoAAATm1rRGAgAhAQwAAACPmEGc4AIHAEVdABcLyiaqH76mJyaJEWB4j64TBsH/DFXd8o0jrrcc0FkUufv/\
                  WBX3idKDh/2bTFCdadi4yUBeUKMv6oS4FnGEG544u+cwAAAAAACR7bPnqzLDGQABYYgEAAAAJmQJDrHEZ/sCAAAA\
                  AARZWv03elhaAAAE5ta0RgIAIQEMAAAAj5hBnOAF9wAtXQAwmcrIRtYUp3jNSR8BAremuSPo8wiic/PY8EL3RVi1\
                  TFcpK/5wEeqs9rCyAAAAAAAAYERPLBezog0AAUn4CwAAAOQTR0SxxGf7AgAAAAAEWVo=";
        assert_eq!(found(&BASE64_STANDARD.decode(xz).unwrap()), (NAME.into(), 0));
    }

    #[test]
    fn other_files_are_recognised_and_explained() {
        let error = |content: &[u8]| read(content).unwrap().unwrap_err().to_string();
        assert!(read(b"").is_none() && read(&[b'a'; 2000]).is_none());
        assert!(error(&zstd::encode_all(&[b'a'; 2000][..], 1).unwrap()).contains("not a tar archive"));
        assert!(error(&archive("images/index.json", &json!({}))).contains("neither index.json"));
        assert!(error(&zstd_with_window(31, &index(json!({})))).contains("too much memory"));
    }
}
