/*
 * A kernel that rejects a part of the ruleset: preloaded into a router (machines.rs).
 *
 * While the file /run/rejected exists, each nftables message that adds to the egress part gets a
 * type that the kernel does not know. The kernel then refuses it, and with it the whole
 * transaction. Each such transaction appends one byte to the file.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/netfilter/nf_tables.h>
#include <linux/netfilter/nfnetlink.h>
#include <linux/netlink.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

static const char PART[] = "egress/";

static int is_transaction(int fd, const struct nlmsghdr *first, size_t length)
{
	int domain = 0, protocol = 0;
	socklen_t size = sizeof(int);
	return getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &domain, &size) == 0 && domain == AF_NETLINK &&
	       getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &size) == 0 &&
	       protocol == NETLINK_NETFILTER && length >= sizeof(*first) &&
	       first->nlmsg_type == NFNL_MSG_BATCH_BEGIN;
}

/* Returns whether it has changed a message. */
static int spoil(struct nlmsghdr *message, int length)
{
	int has_changed = 0;
	for (; NLMSG_OK(message, length); message = NLMSG_NEXT(message, length)) {
		int type = NFNL_MSG_TYPE(message->nlmsg_type);
		int adds = type == NFT_MSG_NEWCHAIN || type == NFT_MSG_NEWRULE ||
			   type == NFT_MSG_NEWSET || type == NFT_MSG_NEWSETELEM;
		if (adds && memmem(message, message->nlmsg_len, PART, strlen(PART))) {
			message->nlmsg_type |= 0xff;
			has_changed = 1;
		}
	}
	return has_changed;
}

ssize_t send(int fd, const void *buffer, size_t length, int flags)
{
	if (!is_transaction(fd, buffer, length))
		return sendto(fd, buffer, length, flags, NULL, 0);
	void *copy = memcpy(malloc(length), buffer, length);
	int tally = open("/run/rejected", O_WRONLY | O_APPEND | O_CLOEXEC);
	if (tally >= 0) {
		if (spoil(copy, length))
			(void)!write(tally, ".", 1);
		close(tally);
	}
	ssize_t sent = sendto(fd, copy, length, flags, NULL, 0);
	free(copy);
	return sent;
}
