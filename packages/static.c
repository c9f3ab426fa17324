/* Shims for linking statically against Debian's libpcap and glibc. */
#include <nss.h>

/* Debian's libpcap can capture D-Bus, but libdbus cannot be linked statically. These stubs replace
   that backend. */
void *dbus_create(const char *device, char *error, int *is_ours) {
  *is_ours = 0;
  return 0;
}

int dbus_findalldevs(void *devices, char *error) { return 0; }

/* Even a static glibc loads the modules that /etc/nsswitch.conf names, and may crash on those of
   another version. So names are looked up only in /etc/hosts and in DNS, which glibc has built in
   since version 2.34. */
__attribute__((constructor)) static void use_built_in_resolvers(void) {
    __nss_configure_lookup("hosts", "files dns");
}
