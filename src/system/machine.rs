//! Tells apart hosts that were cloned from one image, and therefore share their files, such as `/etc/machine-id`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// Many cheap mainboards have this UUID.
const PLACEHOLDER_UUID: &str = "03000200-0400-0500-0006-000700080009";
/// The `addr_assign_type` of an address that is built into its card.
const PERMANENT_ADDRESS: &str = "0";

/// The name of this host, as it was at the first call.
pub fn host_name() -> Option<&'static str> {
    static NAME: LazyLock<Option<String>> = LazyLock::new(|| sysinfo::System::host_name().ok());
    NAME.as_deref().filter(|name| !name.is_empty())
}

/// The ids that the hardware of this host has and its clones lack, in order: the UUID of the mainboard, which only root
/// may read, or else the addresses of the network cards. They outlast a reboot. The list is empty if there are none, as
/// in many containers, and on other systems than Linux.
pub fn hardware_ids() -> Vec<String> {
    hardware_ids_below(Path::new("/"))
}

fn hardware_ids_below(root: &Path) -> Vec<String> {
    let uuid = read(&root.join("sys/class/dmi/id/product_uuid")).filter(|uuid| uuid != PLACEHOLDER_UUID);
    uuid.map_or_else(|| card_addresses(root), |uuid| vec![uuid])
}

fn card_addresses(root: &Path) -> Vec<String> {
    let interfaces = fs::read_dir(root.join("sys/class/net")).into_iter().flatten().flatten().map(|entry| entry.path());
    // Virtual interfaces have no device, and clones can give them the same address. The virtual functions of a card
    // (SR-IOV) can get new addresses at each boot.
    let cards = interfaces.filter(|card| card.join("device").exists() && !card.join("device/physfn").exists());
    Vec::from_iter(BTreeSet::from_iter(cards.filter_map(|card| permanent_address(&card))))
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
            hardware_ids_below(root.path()).join(" ")
        };
        assert_eq!(identity_with(&[("proc/sys/kernel/random/boot_id", "boot")]), "");
        let loopback = [("sys/class/net/lo/address", "00"), ("sys/class/net/lo/addr_assign_type", "0")];
        assert_eq!(identity_with(&loopback), "");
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
        identity_with(&[("sys/class/net/usb0/address", "01"), ("sys/class/net/usb0/addr_assign_type", "0")]);
        assert_eq!(identity_with(&[("sys/class/net/usb0/device", "")]), "01 0b");
        assert_eq!(identity_with(&[("sys/class/dmi/id/product_uuid", "board")]), "board");
    }
}
