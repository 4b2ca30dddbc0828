//! Tells apart hosts that were cloned from one image, and therefore share their files, such as `/etc/machine-id`.

use std::fs;
use std::path::Path;

/// Many cheap mainboards have this UUID.
const PLACEHOLDER_UUID: &str = "03000200-0400-0500-0006-000700080009";
/// The `addr_assign_type` of an address that is built into its card.
const PERMANENT_ADDRESS: &str = "0";

/// A text that no other running host has: the UUID of the mainboard, which only root may read, or else the address of a
/// network card. Without both it is the id of this boot, so the host looks like another one after a reboot. `None`
/// except on Linux.
pub fn identity() -> Option<String> {
    identity_below(Path::new("/"))
}

fn identity_below(root: &Path) -> Option<String> {
    let uuid = read(&root.join("sys/class/dmi/id/product_uuid")).filter(|uuid| uuid != PLACEHOLDER_UUID);
    uuid.or_else(|| lowest_card_address(root)).or_else(|| read(&root.join("proc/sys/kernel/random/boot_id")))
}

fn lowest_card_address(root: &Path) -> Option<String> {
    let interfaces = fs::read_dir(root.join("sys/class/net")).ok()?.flatten().map(|entry| entry.path());
    // Virtual interfaces have no device, and clones can give them the same address.
    let cards = interfaces.filter(|interface| interface.join("device").exists());
    cards.filter_map(|card| permanent_address(&card)).min()
}

fn permanent_address(card: &Path) -> Option<String> {
    let is_permanent = read(&card.join("addr_assign_type")).is_some_and(|kind| kind == PERMANENT_ADDRESS);
    // A bond overwrites the addresses of its cards.
    read(&card.join(if is_permanent { "address" } else { "bonding_slave/perm_hwaddr" }))
}

fn read(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_known_by_the_most_lasting_thing_that_its_clones_lack() {
        let root = tempfile::tempdir().unwrap();
        let identity_with = |files: &[(&str, &str)]| {
            for (name, text) in files {
                let file = root.path().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, format!("{text}\n")).unwrap();
            }
            identity_below(root.path()).unwrap()
        };
        assert_eq!(identity_with(&[("proc/sys/kernel/random/boot_id", "boot")]), "boot");
        let loopback = [("sys/class/net/lo/address", "00"), ("sys/class/net/lo/addr_assign_type", "0")];
        assert_eq!(identity_with(&loopback), "boot");
        let card = [("sys/class/net/eth0/address", "0b"), ("sys/class/net/eth0/addr_assign_type", "0")];
        identity_with(&card);
        assert_eq!(identity_with(&[("sys/class/net/eth0/device", "")]), "0b");
        let bonded = [
            ("sys/class/net/eth0/address", "0a"),
            ("sys/class/net/eth0/addr_assign_type", "3"),
            ("sys/class/net/eth0/bonding_slave/perm_hwaddr", "0b"),
        ];
        assert_eq!(identity_with(&bonded), "0b");
        assert_eq!(identity_with(&[("sys/class/dmi/id/product_uuid", PLACEHOLDER_UUID)]), "0b");
        assert_eq!(identity_with(&[("sys/class/dmi/id/product_uuid", "board")]), "board");
    }
}
