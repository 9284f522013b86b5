//! Users and groups, from the `/etc/passwd` and `/etc/group` of a tree.

use tidepool_dockerfile::limits::check_id;
use tidepool_proto::ErrorKind;
use tidepool_proto::tree::Kind;

use super::copy_content;
use super::paths::{OpenTree, split_path};
use crate::error::{BuildError, Result};

const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) home: String,
}

/// Finds `USER[:GROUP]`, each a name or a number. A number needs no entry. Empty stands for root.
pub(crate) fn find_account(tree: &mut OpenTree<'_>, owner: &str) -> Result<Account> {
    let (user, group) = owner.split_once(':').unwrap_or((owner, ""));
    let user = if matches!(user, "" | "root") {
        "0"
    } else {
        user
    };
    let entry = find_entry(tree, "/etc/passwd", user)?;
    let field = |index: usize| entry.get(index).map(String::as_str);
    let uid = parse_id(field(2).unwrap_or(user), "user")?;
    let gid = match group {
        // As in Docker, a number alone stands for the group too.
        "" if user.parse::<u32>().is_ok() => uid,
        "" => parse_id(field(3).unwrap_or(user), "group")?,
        "root" => 0,
        group => {
            let entry = find_entry(tree, "/etc/group", group)?;
            parse_id(entry.get(2).map_or(group, String::as_str), "group")?
        }
    };
    let home = field(5).unwrap_or(if uid == 0 { "/root" } else { "/" });
    let home = home.to_owned();
    Ok(Account { uid, gid, home })
}

fn parse_id(text: &str, kind: &str) -> Result<u32> {
    match text.parse() {
        Ok(id) => Ok(check_id(id, kind)?),
        Err(_) => Err(BuildError::new(
            ErrorKind::NotFound,
            format!("the image has no {kind} {text:?}"),
        )),
    }
}

/// Returns the fields of the line with this name or id, or none.
fn find_entry(tree: &mut OpenTree<'_>, file: &str, which: &str) -> Result<Vec<String>> {
    let path = tree.resolve_path(&split_path(file.as_bytes()))?;
    let mut bytes = Vec::new();
    if let Some(Kind::File { content, .. }) = tree.find_node(&path)?.map(|node| node.kind.clone())
        && content.len() <= MAX_FILE_BYTES
    {
        copy_content(tree.source, &content, &mut bytes)?;
    }
    let text = String::from_utf8_lossy(&bytes);
    let split = |line: &str| line.split(':').map(String::from).collect::<Vec<_>>();
    let is_wanted = |fields: &Vec<String>| fields.iter().step_by(2).take(2).any(|f| f == which);
    Ok(text.lines().map(split).find(is_wanted).unwrap_or_default())
}
