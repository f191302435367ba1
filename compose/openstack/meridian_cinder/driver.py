"""Cinder volumes as virtual disks. A disk or snapshot has the name that Cinder gives it.

Nova and os-brick do nothing for a `local` volume but open its path. So the driver itself has the host attach the disk,
through SSH and `meridian-cinder-host`.

Invariants:
- The `provider_location` of a volume names its only host. It is saved before the host attaches, and is cleared only
  after the host is fenced. Both happen under the volume's lock.
- A restore or detach names the generation that it has seen, so that it does nothing if it arrives late.
- A connector can come from any user of Cinder's API, so it is not trusted.
"""

import collections
import json
import re
import subprocess
import time

from cinder import context as contexts
from cinder import coordination, exception, interface, objects
from cinder.volume import configuration, driver, volume_types
from oslo_config import cfg
from oslo_log import log
from oslo_service import loopingcall
from oslo_utils import strutils, units

from meridian_cinder.admin import PAUSE_S, Admin, AdminError

LOG = log.getLogger(__name__)
OPTIONS = [
    cfg.ListOpt("meridian_endpoints", help="The REST addresses of some nodes of one datacenter."),
    cfg.StrOpt("meridian_access_key", help="An access key of the account that owns the disks."),
    cfg.StrOpt("meridian_secret_key", secret=True, help="Its secret key."),
    cfg.StrOpt("meridian_ca_file", help="The CA certificate for https. The default is the system's trust store."),
    cfg.StrOpt("meridian_ssh_config", default="/etc/cinder/meridian_ssh_config", help="How ssh reaches the hosts."),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)

HOST_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")
HOST_TIMEOUT_S = 180
REATTACH_INTERVAL_S = 60
REVERT_S_MAX = 6 * 3600
SSH_OPTIONS = ["BatchMode=yes", "StrictHostKeyChecking=yes", "ConnectTimeout=10", "ServerAliveInterval=5"]
locked = coordination.synchronized("meridian-{volume.id}")


def boolean(text):
    return strutils.bool_from_string(text.removeprefix("<is>"), strict=True)


EXTRA_SPECS = {
    "compressed": boolean,
    "encrypted": boolean,
    "remote_ack": boolean,
    "kms_key": str,
    "class": str,
    "replica_code": str,
    "failover": lambda text: sorted(name.strip() for name in text.split(",")),
}


def settings_of(volume):
    """The settings of a disk that the volume's type asks for."""
    if volume.encryption_key_id:
        raise exception.InvalidVolumeType(reason="Cinder's encryption is not supported; use meridian:encrypted")
    specs = volume_types.get_volume_type_extra_specs(volume.volume_type_id)
    settings = {"thick": specs.get("provisioning:type") == "thick"}
    for key, text in specs.items():
        scope, _, name = key.partition(":")
        if scope == "meridian":
            try:
                settings[name] = EXTRA_SPECS[name](text)
            except (KeyError, ValueError):
                raise exception.InvalidVolumeType(reason=f"the extra spec {key}={text} is unknown or invalid") from None
    return settings


def location_of(volume):
    volume.refresh()
    return json.loads(volume.provider_location or "null")


@interface.volumedriver
class MeridianDriver(driver.VolumeDriver):
    """Stores volumes as virtual disks of Meridian."""

    VERSION = "0.1.0"

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)
        self.admin = self.reattaching = None

    @staticmethod
    def get_driver_options():
        return OPTIONS

    def do_setup(self, context):
        required = ["meridian_endpoints", "meridian_access_key", "meridian_secret_key"]
        for option in required:
            if not self.configuration.safe_get(option):
                raise exception.InvalidConfigurationValue(option=option, value="")
        self.admin = Admin(*map(self.configuration.safe_get, required), self.configuration.meridian_ca_file)
        if not self.reattaching:
            self.reattaching = loopingcall.FixedIntervalLoopingCall(self.reattach)
            self.reattaching.start(REATTACH_INTERVAL_S, initial_delay=REATTACH_INTERVAL_S, stop_on_exception=False)

    def check_for_setup_error(self):
        self.admin.call("GET", "vdisks")

    def _update_volume_stats(self):
        try:
            self.check_for_setup_error()
            state = "up"
        except AdminError as error:
            LOG.warning("%s", error)
            state = "down"
        self._stats = {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or "meridian",
            "vendor_name": "Meridian",
            "driver_version": self.VERSION,
            "storage_protocol": "local",
            "backend_state": state,
            # An account can't see the free space of the cluster.
            "total_capacity_gb": "unknown",
            "free_capacity_gb": "unknown",
            "reserved_percentage": 0,
            "thin_provisioning_support": True,
            "thick_provisioning_support": True,
            "sparse_copy_volume": True,
            "shared_targets": False,
            "multiattach": False,
            # Nova can't announce the new size of a `local` volume to its guest.
            "online_extend_support": False,
        }

    def create_volume(self, volume):
        self.admin.call("POST", "vdisks", {"name": volume.name, "size": volume.size * units.Gi, **settings_of(volume)})

    def delete_volume(self, volume):
        try:
            self.admin.call("DELETE", f"vdisks/{volume.name}", tolerate=[404])
        except AdminError as error:
            if error.status != 409:
                raise
            LOG.warning("%s", error)
            raise exception.VolumeIsBusy(volume_name=volume.name) from error

    def extend_volume(self, volume, new_size):
        self.admin.call("POST", f"vdisks/{volume.name}/resize", {"size": new_size * units.Gi})

    def create_snapshot(self, snapshot):
        path = f"vdisks/{snapshot.volume_name}/snapshots"
        try:
            self.admin.call("POST", path, {"name": snapshot.name})
        except AdminError as error:
            # The response to an earlier attempt may have been lost.
            listed = self.admin.call("GET", path) if error.status == 409 else []
            if not any(found["name"] == snapshot.name and not found.get("unusable") for found in listed):
                raise

    def delete_snapshot(self, snapshot):
        self.admin.call("DELETE", f"vdisks/{snapshot.volume_name}/snapshots/{snapshot.name}", tolerate=[404])

    def revert_to_snapshot(self, context, volume, snapshot):
        path, deadline = f"vdisks/{volume.name}", time.monotonic() + REVERT_S_MAX

        def request():
            # Cinder would never delete a snapshot that it has not taken.
            generation = self.admin.call("GET", path)["generation"]
            return {"snapshot": snapshot.name, "no_snapshot": True, "if_generation": generation}

        while self.admin.call("POST", f"{path}/restore", request)["state"] == "restoring":
            if time.monotonic() > deadline:
                raise AdminError(f"{volume.name} is still being restored; continue with `meridian vdisk restore`")
            time.sleep(PAUSE_S)

    def create_cloned_volume(self, volume, src_vref):
        self._clone(volume, src_vref, None)

    def create_volume_from_snapshot(self, volume, snapshot):
        self._clone(volume, snapshot.volume, snapshot.name)

    def _clone(self, volume, source, snapshot):
        if settings_of(volume) != settings_of(source):
            raise exception.InvalidVolumeType(reason="a clone has the settings of its source; use the source's type")
        request = {"name": volume.name, "snapshot": snapshot, "size": volume.size * units.Gi}
        self.admin.call("POST", f"vdisks/{source.name}/clone", request)

    def create_export(self, context, volume, connector):
        """A disk needs no export."""

    def ensure_export(self, context, volume):
        """A disk needs no export."""

    def remove_export(self, context, volume):
        """A disk needs no export."""

    def validate_connector(self, connector):
        if not isinstance(connector.get("host"), str) or not HOST_NAME.fullmatch(connector["host"]):
            raise exception.InvalidConnectorException(missing="a valid host")

    @locked
    def initialize_connection(self, volume, connector, **kwargs):
        self.validate_connector(connector)
        host, read_only, known = connector["host"], connector.get("mode") == "ro", location_of(volume)
        if known and (known["host"], known["read_only"]) != (host, read_only):
            reason = f"it is attached to {known['host']}; detach it first (live migration is not supported)"
            raise exception.InvalidVolume(reason=reason)
        location = {"host": host, "read_only": read_only, "agent": self._ask(host, op="list")["host"]}
        volume.provider_location = json.dumps(location)
        volume.save()
        try:
            path = self._ask(host, op="attach", disk=volume.name, read_only=read_only)["path"]
        except exception.VolumeBackendAPIException:
            if not known:
                self._release(volume, location)
            raise
        return {"driver_volume_type": "local", "data": {"device_path": path, "discard": True}}

    @locked
    def terminate_connection(self, volume, connector, **kwargs):
        """Without a connector, any host is detached. Returns whether another attachment still uses the device."""
        location = location_of(volume)
        if not location or (connector and connector.get("host") != location["host"]):
            return False
        attachments = objects.VolumeAttachmentList.get_all_by_volume_id(contexts.get_admin_context(), volume.id)
        if connector and sum((each.connector or {}).get("host") == location["host"] for each in attachments) > 1:
            return True
        self._release(volume, location)
        return False

    def _release(self, volume, location):
        try:
            self._ask(location["host"], op="detach", disk=volume.name)
        except exception.VolumeBackendAPIException as error:
            # An evacuation must not wait for a dead host. The fence loses no acknowledged write.
            LOG.warning("Fencing a host that has not detached %s: %s", volume.name, error)
        if disk := self.admin.call("GET", f"vdisks/{volume.name}", tolerate=[404]):
            seen = {"host": location["agent"], "generation": disk["generation"]}
            disk = self.admin.call("POST", f"vdisks/{disk['id']}/detach", seen, tolerate=[404])
            if disk and disk["host"] == location["agent"]:
                raise AdminError(f"{disk['host']} has just attached {volume.name} again; repeat the request")
        volume.provider_location = None
        volume.save()

    def _attach_volume(self, context, volume, properties, remote=False):
        # Cinder records no attachment for its own copies. At their end, it would detach a guest on the same host.
        if not remote and location_of(volume):
            raise exception.InvalidVolume(reason="it is attached; copy a clone of it instead")
        return super()._attach_volume(context, volume, properties, remote)

    def reattach(self):
        """Attaches the disks that a host has lost. After a restart, Nova uses the old path without calling Cinder."""
        by_host = collections.defaultdict(list)
        for volume in objects.VolumeList.get_all_by_host(contexts.get_admin_context(), self.host):
            if volume.provider_location:
                by_host[json.loads(volume.provider_location)["host"]].append(volume)
        for host, volumes in by_host.items():
            try:
                present = self._ask(host, op="list")["disks"]
            except exception.VolumeBackendAPIException as error:
                LOG.warning("%s", error)
                continue
            for volume in volumes:
                if volume.name not in present:
                    self._attach_again(volume)

    @locked
    def _attach_again(self, volume):
        try:
            if location := location_of(volume):
                self._ask(location["host"], op="attach", disk=volume.name, read_only=location["read_only"])
                LOG.info("Attached %s to %s again", volume.name, location["host"])
        except exception.CinderException as error:
            LOG.warning("Can't attach %s again: %s", volume.name, error)

    def _ask(self, host, **request):
        options = ["-T", "-F", self.configuration.meridian_ssh_config, *(f"-o{option}" for option in SSH_OPTIONS)]
        words, line = ["ssh", *options, "--", host, "meridian-cinder-host"], json.dumps(request) + "\n"
        try:
            done = subprocess.run(words, input=line, capture_output=True, text=True, timeout=HOST_TIMEOUT_S)
            if done.returncode == 0:
                return json.loads(done.stdout)
            cause = done.stderr.strip()
        except (OSError, ValueError, subprocess.TimeoutExpired) as error:
            cause = error
        raise exception.VolumeBackendAPIException(data=f"{request['op']} on the host {host}: {cause}")
