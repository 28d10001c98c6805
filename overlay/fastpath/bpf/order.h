/* Keeps a flow's packets in order when only some of them pass the VXLAN device.
 *
 * The device has a queue on each CPU, and a packet that a program decapsulates would overtake that queue. A packet that is left to
 * the device therefore takes a ticket, and its flow follows it until the latest ticket has left the device. If that packet is
 * dropped or merged, the flow's next packet takes a new ticket.
 */
#pragma once

#include "frame.h"

#define QUEUES 256

struct queue {
	__u16 ticket;     /* the latest one */
	bool is_occupied; /* until that ticket is returned */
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

/* The ticket is in `tc_index`, because the device clears the mark. It is never 0. */
static __always_inline void take_ticket(struct __sk_buff *skb, struct queue *queue)
{
	queue->is_occupied = true;
	skb->tc_index = queue->ticket = (queue->ticket + 2) | 1;
}

static __always_inline void return_ticket(const struct frame *frame, __u16 ticket)
{
	struct queue *queue = queue_of(frame);

	if (queue && queue->ticket == ticket)
		queue->is_occupied = false;
}
