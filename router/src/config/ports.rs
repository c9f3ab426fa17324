//! The ports that a router listens on.

use super::ConfigError;

/// The ports of a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The port for gossip over TCP, and for sleeve and QUIC over UDP.
    pub mesh: u16,
    /// The UDP port for VXLAN.
    pub vxlan: u16,
}

impl Ports {
    /// Validates the ports. `vxlan` defaults to `mesh + 1`.
    ///
    /// # Errors
    ///
    /// Fails if the two ports are equal, or if the default VXLAN port would exceed 65535.
    pub fn new(mesh: u16, vxlan: Option<u16>) -> Result<Self, ConfigError> {
        let Some(vxlan) = vxlan.or(mesh.checked_add(1)) else {
            return Err(ConfigError(format!(
                "the default VXLAN port ({mesh} + 1) is out of range; set --vxlan-port"
            )));
        };
        if mesh == vxlan {
            return Err(ConfigError(format!(
                "sleeve and VXLAN cannot both use UDP {mesh}; set a different --vxlan-port"
            )));
        }
        Ok(Self { mesh, vxlan })
    }
}

impl Default for Ports {
    fn default() -> Self {
        Self {
            mesh: 6783,
            vxlan: 6784,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_of_vxlan_follows_the_first_unless_it_is_given() {
        assert_eq!(Ports::new(6783, None).unwrap(), Ports::default());
        assert_eq!(
            Ports::new(65535, Some(1)).unwrap(),
            Ports {
                mesh: 65535,
                vxlan: 1
            }
        );
    }

    #[test]
    fn conflicting_or_overflowing_ports_are_rejected() {
        assert!(Ports::new(65535, None).is_err());
        assert!(Ports::new(7000, Some(7000)).is_err());
    }
}
