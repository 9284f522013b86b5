// Logs the sectors that are written on the disks of sandboxes, by any task or by writeback.
// src/ebpf/disk_writes.rs reads the log. See docs/design/06-changed-ranges.md.

// Both counters are in sectors, and only grow.
struct watched_disk {
	u64 id;
	u64 seen;
	u64 lost;
};

struct disk_write {
	u64 sector;
	u32 sectors;
	u32 id;
};

// By the kernel's number of the device.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, CELLS);
	__type(key, u32);
	__type(value, struct watched_disk);
} DISKS SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 2097152);
} DISK_LOG SEC(".maps");

// The arguments are the request, its status, and the bytes that are complete.
SEC("raw_tracepoint/block_rq_complete")
int tp_disk_write(struct bpf_raw_tracepoint_args *ctx)
{
	const struct request *request = (const struct request *)ctx->args[0];
	struct disk_write write = { .sectors = (u32)ctx->args[2] >> 9 };
	const struct gendisk *device;
	struct watched_disk *disk;
	u32 dev;

	// Operations that change data have odd numbers: writing, zeroing and discarding.
	if (!write.sectors || !(BPF_CORE_READ(request, cmd_flags) & 1))
		return 0;
	device = BPF_CORE_READ(request, q, disk);
	dev = BPF_CORE_READ(device, major) << 20 | BPF_CORE_READ(device, first_minor);
	disk = bpf_map_lookup_elem(&DISKS, &dev);
	if (!disk)
		return 0;
	// Counted first, so that the reader knows of an entry that it cannot reach yet.
	__sync_fetch_and_add(&disk->seen, write.sectors);
	write.sector = BPF_CORE_READ(request, __sector);
	write.id = disk->id;
	if (bpf_ringbuf_output(&DISK_LOG, &write, sizeof(write), BPF_RB_NO_WAKEUP))
		__sync_fetch_and_add(&disk->lost, write.sectors);
	return 0;
}
