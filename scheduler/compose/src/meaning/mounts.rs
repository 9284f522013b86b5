//! Turns volumes, binds, secrets and configs into volumes of the group.
//!
//! A bind becomes a copy. Binds of paths within each other share one copy, so that the services
//! see each other's writes.

use std::collections::BTreeMap;

use super::keys;
use super::secrets::{Kind, Secrets, Source};
use super::section::Section;
use crate::error::{Result, invalid};
use crate::project::{Content, ENTRY, Mount, Service, Tmpfs};
use crate::text::paths::{join_path, strip_directory};
use crate::text::units::{parse_mode, parse_number, parse_size};
use crate::value::Value;

const MAX_MOUNTS: usize = 64;
/// A copy of these would not do what a service expects of them.
const HOST_PATHS: [&str; 7] = [
    "/dev",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/var/lib/docker",
    "/var/run",
];
const SECRET_MODE: u32 = 0o444;

/// Until [`Volumes::assign_copies`], the `volume` of a bind is its absolute path.
pub(super) struct Volumes<'a> {
    directory: &'a str,
    unread: BTreeMap<String, Section<'a>>,
    /// The volume or the path for each key that has been read. Two keys may have one `name`.
    by_key: BTreeMap<String, String>,
    by_name: BTreeMap<String, String>,
    contents: BTreeMap<String, Content>,
    /// Whether each bound path must exist.
    binds: BTreeMap<String, bool>,
}

impl<'a> Volumes<'a> {
    pub(super) fn new(root: &mut Section<'a>, directory: &'a str) -> Result<Self> {
        Ok(Self {
            directory,
            unread: root.take_named("volumes")?.into_iter().collect(),
            by_key: BTreeMap::new(),
            by_name: BTreeMap::new(),
            contents: BTreeMap::new(),
            binds: BTreeMap::new(),
        })
    }

    pub(super) fn mount_volumes(
        &mut self,
        service: &mut Service,
        keys: &mut Section<'_>,
        secrets: &mut Secrets<'_>,
    ) -> Result<()> {
        // A later entry replaces an earlier one with the same target.
        let mut volumes = BTreeMap::new();
        for mut item in keys.take_items("volumes")? {
            volumes.insert(take_target(&mut item)?, item);
        }
        let (mut mounts, mut tmpfs) = (BTreeMap::new(), BTreeMap::new());
        for line in keys.take_texts("tmpfs")? {
            let mount = parse_tmpfs(&line, keys)?;
            tmpfs.insert(mount.target.clone(), mount);
        }
        for (target, item) in volumes {
            if tmpfs.contains_key(&target) {
                return keys.fail("tmpfs", &format!("{target} is a volume too"));
            }
            match self.read_mount(target.clone(), item, keys)? {
                Mounted::Volume(mount) => drop(mounts.insert(target, mount)),
                Mounted::Tmpfs(mount) => drop(tmpfs.insert(target, mount)),
            }
        }
        for kind in Kind::ALL {
            for item in keys.take_items(kind.name_key())? {
                let mount = self.read_secret(kind, item, secrets)?;
                mounts.insert(mount.target.clone(), mount);
            }
        }
        // Each service has this tmpfs already.
        if let Some(shared_memory) = tmpfs.remove("/dev/shm") {
            service.limits.shm_bytes = shared_memory.size_bytes.or(service.limits.shm_bytes);
        }
        service.mounts = mounts.into_values().collect();
        service.tmpfs = tmpfs.into_values().collect();
        check_count(service)
    }

    fn read_mount(
        &mut self,
        target: String,
        mut item: Section<'_>,
        service: &Section<'_>,
    ) -> Result<Mounted> {
        let (kind, source) = (item.require_text("type")?, item.take_text("source")?);
        let has_bind_options = item.has("bind");
        let mut bind = item.take_section("bind")?;
        let creates = bind.take("create_host_path", Value::into_switch)?;
        let (mut volume, mut memory) = (item.take_section("volume")?, item.take_section("tmpfs")?);
        let tmpfs = Tmpfs {
            target: target.clone(),
            size_bytes: memory.take("size", parse_size)?.filter(|bytes| *bytes > 0),
            mode: memory.take("mode", parse_mode)?,
        };
        let mut mount = Mount {
            target,
            subpath: volume.take_text("subpath")?,
            read_only: item.take_switch("read_only")?,
            no_copy: volume.take_switch("nocopy")?,
            ..Mount::default()
        };
        bind.finish(&keys::MOUNT_BIND)?;
        volume.finish(&keys::MOUNT_VOLUME)?;
        memory.finish(&keys::NONE)?;
        item.finish(&keys::MOUNT)?;
        match (kind.as_str(), source) {
            ("tmpfs", _) => return Ok(Mounted::Tmpfs(tmpfs)),
            ("volume", None) => mount.volume = self.add_content(Content::OfImage),
            ("volume", Some(key)) => mount.volume = self.find_volume(&key, service)?,
            ("bind", None) => return service.fail("volumes", "a bind needs a source"),
            // People hide a file of an image in this way.
            ("bind", Some(path)) if path == "/dev/null" => {
                mount.volume = self.add_file(String::new(), 0o666, [0, 0]);
                mount.subpath = Some(ENTRY.into());
            }
            ("bind", Some(path)) => {
                let must_exist = !creates.unwrap_or(has_bind_options);
                mount.volume = self.add_bind(path, must_exist, service);
            }
            (other, _) => service.refuse(&format!("volumes.type: {other}")),
        }
        Ok(Mounted::Volume(mount))
    }

    fn find_volume(&mut self, key: &str, service: &Section<'_>) -> Result<String> {
        if let Some(mut keys) = self.unread.remove(key) {
            keys.allow_only("driver", &["local"])?;
            let name = keys.take_text("name")?;
            let options = keys
                .take("driver_opts", Value::into_map)?
                .unwrap_or_default();
            let volume = match (options.get("o"), options.get("device")) {
                (Some(Value::Text(o)), Some(Value::Text(path))) if o == "bind" => {
                    self.add_bind(path.clone(), true, service)
                }
                _ if key.starts_with('/') => return keys.fail("name", "a path is no name"),
                _ => {
                    if !options.is_empty() {
                        keys.refuse("driver_opts");
                    }
                    if name.is_some() {
                        let text =
                            "is no volume of `tidepool volume`: its files end with the sandbox";
                        keys.warn("name", text);
                    }
                    let first = name.map(|name| self.by_name.entry(name).or_insert(key.into()));
                    let volume = first.map_or(key.into(), |first| first.clone());
                    self.contents.insert(volume.clone(), Content::OfImage);
                    volume
                }
            };
            keys.finish(&keys::VOLUME)?;
            self.by_key.insert(key.into(), volume);
        }
        match self.by_key.get(key) {
            Some(volume) => Ok(volume.clone()),
            None => service.fail("volumes", &format!("the volume {key} is not defined")),
        }
    }

    fn read_secret(
        &mut self,
        kind: Kind,
        mut item: Section<'_>,
        secrets: &mut Secrets<'_>,
    ) -> Result<Mount> {
        let name = item.require_text("source")?;
        let target = item.take_text("target")?;
        let mut mount = Mount {
            target: join_path(kind.name_directory(), target.as_ref().unwrap_or(&name))?,
            read_only: true,
            ..Mount::default()
        };
        let mode = item.take("mode", parse_mode)?.unwrap_or(SECRET_MODE);
        let owner = [
            item.take("uid", parse_number)?,
            item.take("gid", parse_number)?,
        ];
        match secrets.find_source(kind, &name)? {
            // As in Docker, a file keeps its own mode and owner.
            Source::File(path) => mount.volume = self.note_bind(path, true),
            Source::Text(text) => {
                mount.volume = self.add_file(text, mode, owner.map(Option::unwrap_or_default));
                mount.subpath = Some(ENTRY.into());
            }
        }
        item.finish(&keys::NONE)?;
        Ok(mount)
    }

    fn add_bind(&mut self, path: String, must_exist: bool, service: &Section<'_>) -> String {
        let is_below = |directory: &str| strip_directory(&path, directory).is_some();
        let is_of_project = is_below(self.directory) && self.directory != "/";
        let is_of_host = path == "/" || HOST_PATHS.into_iter().any(is_below);
        if is_of_host && !is_of_project {
            service.refuse(&format!("volumes: {path}"));
        }
        self.note_bind(path, must_exist)
    }

    fn note_bind(&mut self, path: String, must_exist: bool) -> String {
        *self.binds.entry(path.clone()).or_default() |= must_exist;
        path
    }

    fn add_file(&mut self, text: String, mode: u32, [uid, gid]: [u32; 2]) -> String {
        self.add_content(Content::File {
            text,
            mode,
            uid,
            gid,
        })
    }

    /// Adds a volume under a name that no key of the project has.
    fn add_content(&mut self, content: Content) -> String {
        let mut name = format!("tidepool.{}", self.contents.len());
        while self.unread.contains_key(&name) || self.contents.contains_key(&name) {
            name.push('_');
        }
        self.contents.insert(name.clone(), content);
        name
    }

    /// Makes a volume for each outermost bind, and returns all volumes.
    pub(super) fn assign_copies(mut self, services: &mut [Service]) -> BTreeMap<String, Content> {
        let binds = std::mem::take(&mut self.binds);
        let mut copies = BTreeMap::<&str, BTreeMap<String, bool>>::new();
        for (path, must_exist) in &binds {
            let mut parents = path.match_indices('/').map(|(at, _)| &path[..at]);
            let outermost = parents.find(|parent| binds.contains_key(*parent));
            let mounted = copies.entry(outermost.unwrap_or(path)).or_default();
            mounted.insert(path.clone(), *must_exist);
        }
        let mut places = BTreeMap::new();
        for (top, mounted) in copies {
            let paths = Vec::from_iter(mounted.keys().cloned());
            let volume = self.add_content(Content::Copy {
                path: top.into(),
                mounted,
            });
            for path in paths {
                let subpath = format!("{ENTRY}{}", &path[top.len()..]);
                places.insert(path, (volume.clone(), subpath));
            }
        }
        for mount in services.iter_mut().flat_map(|service| &mut service.mounts) {
            if let Some((volume, subpath)) = places.get(&mount.volume) {
                let below = mount.subpath.as_ref().map(|below| format!("/{below}"));
                mount.subpath = Some(format!("{subpath}{}", below.unwrap_or_default()));
                mount.volume = volume.clone();
            }
        }
        self.contents
    }
}

enum Mounted {
    Volume(Mount),
    Tmpfs(Tmpfs),
}

fn take_target(item: &mut Section<'_>) -> Result<String> {
    let target = item.require_text("target")?;
    if !target.starts_with('/') {
        return item.fail("target", &format!("{target} is not an absolute path"));
    }
    join_path("/", &target)
}

fn check_count(service: &Service) -> Result<()> {
    if service.mounts.len() + service.tmpfs.len() > MAX_MOUNTS {
        return invalid(format!("{} has over {MAX_MOUNTS} mounts", service.name));
    }
    Ok(())
}

/// Parses `TARGET[:OPTIONS]`.
fn parse_tmpfs(line: &str, service: &Section<'_>) -> Result<Tmpfs> {
    let (target, options) = line.split_once(':').unwrap_or((line, ""));
    let mut mount = Tmpfs {
        target: join_path("/", target)?,
        ..Tmpfs::default()
    };
    for option in options.split(',') {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) if !size.ends_with('%') => {
                mount.size_bytes = Some(parse_size(size.into())?).filter(|bytes| *bytes > 0);
            }
            ("mode", mode) => mount.mode = Some(parse_mode(mode.into())?),
            ("" | "rw" | "exec" | "nosuid" | "nodev" | "noatime" | "relatime", _) => {}
            _ => service.warn(
                "tmpfs",
                &format!("is mounted without the option {option:.80}"),
            ),
        }
    }
    Ok(mount)
}

/// Carries out `volumes_from`, whose entries are `SERVICE[:ro]`.
pub(super) fn inherit_mounts(
    services: &mut [Service],
    index: usize,
    from: &[String],
) -> Result<()> {
    for entry in from {
        let (name, mode) = entry.split_once(':').unwrap_or((entry, ""));
        let giver = services.iter().filter(|service| service.name == name);
        let given = Vec::from_iter(giver.flat_map(|service| service.mounts.clone()));
        let heir = &mut services[index];
        for mut mount in given {
            mount.read_only |= mode == "ro";
            // Docker fills no inherited volume from the image of the heir.
            mount.no_copy = true;
            if heir.mounts.iter().all(|own| own.target != mount.target) {
                heir.mounts.push(mount);
            }
        }
        check_count(heir)?;
    }
    Ok(())
}
