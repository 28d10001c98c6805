/* Keeps a flow's packets in order when only some of them pass the VXLAN device.
 *
 * The device has a queue on each CPU, and a packet that a program decapsulates would overtake that queue. A packet that is left to
 * the device therefore takes a ticket, and its flow follows it until the latest ticket has left the device. If that packet is
 * dropped or merged, the flow's next packet takes a new ticket.
 */
#pragma once

#include "frame.h"

#define QUEUES 256
/* How long a packet counts as queued in a device without a filter. */
#define QUEUE_TIMEOUT_NS 20000000

struct queue {
	__u64 since_ns; /* when the latest ticket was taken; 0 once it is returned */
	__u16 ticket;
};

/* By a hash of the ports. Flows that share an element only pass the device more often. */
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, QUEUES);
	__type(key, __u32);
	__type(value, struct queue);
} queues SEC(".maps");

static __always_inline struct queue *queue_of(const struct frame *frame)
{
	__u32 ports = frame->ports[SOURCE] ^ frame->ports[DESTINATION];

	return array_element(&queues, (ports ^ ports >> 8) % QUEUES);
}

static __always_inline bool is_occupied(const struct queue *queue, const struct network *network)
{
	return queue->since_ns && ((network->flags & HAS_ALL_FILTERS) || bpf_ktime_get_coarse_ns() - queue->since_ns < QUEUE_TIMEOUT_NS);
}

/* The ticket is in `tc_index`, because the device clears the mark. It is never 0. */
static __always_inline void take_ticket(struct __sk_buff *skb, struct queue *queue)
{
	queue->since_ns = bpf_ktime_get_coarse_ns();
	skb->tc_index = queue->ticket = (queue->ticket + 2) | 1;
}

static __always_inline void return_ticket(const struct frame *frame, __u16 ticket)
{
	struct queue *queue = queue_of(frame);

	if (queue && queue->ticket == ticket)
		queue->since_ns = 0;
}
